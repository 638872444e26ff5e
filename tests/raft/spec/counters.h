/* Counts how often each action of the specification is taken, and prints the counts when the program exits. */

static struct { const char *name; long count; } counters[128];

static long *counter_of(const char *name) {
    int i = 0;
    while (counters[i].name && strcmp(counters[i].name, name)) i++;
    counters[i].name = name;
    return &counters[i].count;
}

static void print_counters(void) {
    for (int i = 0; counters[i].name; i++) printf("took %s %ld\n", counters[i].name, counters[i].count);
}

#define COUNT(name) { static long *counter; if (!counter) counter = counter_of(name); ++*counter; }
