/* The C side of replay.pml: reads a trace from standard input, and remembers the messages of the specification. */

#include <stdarg.h>
#include "counters.h"

#define FIELDS 10 /* of a Message */

static char *trace_line;
static long line_number;
static char step_name[32];

static void print_position(void) { printf("line %ld\n", line_number); }

static void reject(const char *format, ...) {
    va_list values;
    va_start(values, format);
    printf("rejected: ");
    vprintf(format, values);
    printf("\n");
    exit(1);
}

/* A trace that is too large for this program is neither accepted nor rejected. */
static void give_up(const char *reason) {
    printf("%s\n", reason);
    exit(2);
}

static char *unread;

/* Reads the next line's name. At the end of the trace, the trace is accepted. */
static void read_line(void) {
    static size_t capacity;
    int length = 0;
    if (unread && *unread != '\n') reject("the line has too many numbers");
    if (getline(&trace_line, &capacity, stdin) < 0) {
        printf("accepted\n");
        exit(0);
    }
    line_number++;
    length = strcspn(trace_line, " \n");
    snprintf(step_name, sizeof step_name, "%.*s", length, trace_line);
    unread = trace_line + length;
}

static int read_number(void) {
    char *start = unread;
    int number = strtol(start, &unread, 10);
    if (unread == start) reject("the line has too few numbers");
    return number;
}

static int step_is(const char *name) { return name[0] == step_name[0] && !strcmp(name, step_name); }

static void compare(const char *what, int specified) {
    int real = read_number();
    if (real != specified) reject("%s is %d in the code, but %d in the specification", what, real, specified);
}

/* A message is identified by a 64-bit hash of its fields and entries. */
typedef struct { unsigned long long hash; int field[FIELDS]; } Seen;

static unsigned long long mix(unsigned long long hash, int value) {
    hash = (hash ^ (unsigned) value) * 0x9e3779b97f4a7c15ULL;
    return hash ^ (hash >> 29);
}

static Seen identify(const int *terms, const int *data, int kind, int sender, int to, int flag, int term, int position,
                     int log_term, int commit, int round, int count) {
    Seen seen = {1, {kind, sender, to, flag, term, position, log_term, commit, round, count}};
    for (int i = 0; i < FIELDS; i++) seen.hash = mix(seen.hash, seen.field[i]);
    for (int i = 1; i <= count; i++) seen.hash = mix(mix(seen.hash, terms[i]), data[i]);
    seen.hash |= 1;
    return seen;
}

/* The network: a hash set of all messages that the specification has transmitted. */
#define NETWORK_SIZE (1 << 20)
static unsigned long long network[NETWORK_SIZE];
static int network_count;

static unsigned long long *network_slot(Seen seen) {
    unsigned i = (seen.hash >> 1) % NETWORK_SIZE;
    while (network[i] && network[i] != seen.hash) i = (i + 1) % NETWORK_SIZE;
    return &network[i];
}

static void add_to_network(Seen seen) {
    unsigned long long *found = network_slot(seen);
    if (!*found && ++network_count == NETWORK_SIZE) give_up("the trace has too many messages for this program");
    *found = seen.hash;
}

static void require_in_network(Seen seen) {
    if (!*network_slot(seen)) reject("the specification has not transmitted this message");
}

/* The messages that the specification has created in this step, and the trace has not listed yet. */
#define CREATED_SIZE 8192
static Seen unmatched[CREATED_SIZE];
static int unmatched_count;

static void add_created(Seen seen) {
    if (unmatched_count == CREATED_SIZE) give_up("the step has too many messages for this program");
    unmatched[unmatched_count++] = seen;
}

static void reject_unmatched(const char *what) {
    int *f = unmatched[0].field;
    reject("%s; the specification creates %d %d %d %d %d %d %d %d %d %d", what, f[0], f[1], f[2], f[3], f[4], f[5],
           f[6], f[7], f[8], f[9]);
}

static void match_created(Seen seen) {
    for (int i = 0; i < unmatched_count; i++) {
        if (unmatched[i].hash == seen.hash) {
            unmatched[i] = unmatched[--unmatched_count];
            return;
        }
    }
    if (unmatched_count) reject_unmatched("the code creates another message");
    reject("the specification does not create this message");
}

static void require_all_matched(void) {
    if (unmatched_count) reject_unmatched("the code omits a message");
}
