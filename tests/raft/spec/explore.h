/* The C side of explore.pml: symmetry reduction, and the printing of counterexamples.
 *
 * No action prefers one node to another, so states that differ only in the numbers of the nodes have the same futures.
 * After each transition the nodes are sorted, and Spin stores only that state. */

static int shift[NODES + 1]; /* for printing: how far each node's number is from the one that it began with */
#define ORIGINAL(p) ((p) + shift[p])

static int one, another; /* the numbers that are being exchanged */

static int renamed(int p) { return p == one ? another : p == another ? one : p; }

static int renamed_set(int set) { return HAS(set, one) == HAS(set, another) ? set : set ^ ONLY(one) ^ ONLY(another); }

static int renamed_data(int d) {
    if (!IS_CONFIGURATION(d)) return d;
    return CONFIGURATION(renamed_set(VOTERS(d)), renamed_set(OUTGOING(d)), renamed_set(LEARNERS(d)));
}

static void rename_log(struct Log *entries) {
    for (int i = 0; i <= MAX_LOG; i++) entries->data[i] = renamed_data(entries->data[i]);
}

#define RENAME(field) field = renamed(field)
#define RENAME_SET(field) field = renamed_set(field)
#define EXCHANGE(type, a, b) { type kept = a; a = b; b = kept; }

static void rename_node(struct Node *r) {
    RENAME(r->vote); RENAME(r->leader); RENAME(r->target); RENAME(r->disk.vote); RENAME(r->write.vote);
    RENAME_SET(r->granted); RENAME_SET(r->refused); RENAME_SET(r->peers); RENAME_SET(r->heard);
    rename_log(&r->log); rename_log(&r->disk.log); rename_log(&r->write.log);
    r->config = renamed_data(r->config); r->configBefore = renamed_data(r->configBefore);
    EXCHANGE(int, r->match[one], r->match[another]); EXCHANGE(int, r->echo[one], r->echo[another]);
    for (int i = 0; i < r->readCount; i++) RENAME(r->reads.asker[i]);
    for (int i = 0; i < r->held; i++) RENAME(r->outbox.to[i]);
}

static void exchange_nodes(int p, int q) {
    int original = ORIGINAL(p);
    one = p; another = q;
    shift[p] = ORIGINAL(q) - p; shift[q] = original - q;
    EXCHANGE(struct Node, now.node[p - 1], now.node[q - 1]);
    for (int i = 0; i < NODES; i++) rename_node(&now.node[i]);
    for (int i = 0; SNAPSHOTS && i <= MAX_TERM; i++) RENAME(now.elected[i]);
    rename_log(&now.chosen); RENAME_SET(now.slow);
#if DELAYED
    for (int i = 0; i < DELAYED; i++) {
        RENAME(now.delayed[i].sender); RENAME(now.delayed[i].to); rename_log(&now.delayedPayload[i]);
    }
#endif
}

/* Any order is sound. The fewer nodes tie in it, the fewer states remain. */
static unsigned rank_of(int p) {
    struct Node *r = &now.node[p - 1];
    unsigned rank = 0;
#define BY(value) rank = rank * 31 + (value)
    BY(r->role); BY(r->term); BY(r->commit); BY(r->stable); BY(r->base); BY(r->writeFrom); BY(r->held); BY(r->contact);
    BY(r->vote == p); BY(r->vote == NONE); BY(r->leader == NONE); BY(r->disk.term); BY(r->oldContexts);
    BY(HAS(now.slow, p));
    for (int i = 1; i <= r->last; i++) BY(r->log.term[i]);
    unsigned seen = 0; /* what the other nodes hold about this one */
    for (int i = 0; i < NODES; i++) {
        struct Node *o = &now.node[i];
        seen += (1 + o->role + 4 * o->term) * (o->match[p] + 5 * o->echo[p] + 17 * (o->vote == p) +
            37 * (o->target == p) + 73 * HAS(o->granted, p) + 149 * HAS(o->refused, p) + 307 * HAS(o->heard, p) +
            617 * HAS(VOTERS(o->config), p) + 1237 * HAS(MEMBERS(o->config), p));
    }
    BY(seen);
#if DELAYED
    BY(now.delayed[0].to == p); BY(now.delayed[0].sender == p);
#endif
    return rank;
}

static void sort_nodes(void) {
    unsigned rank[NODES + 1];
    for (int p = 1; p <= NODES; p++) rank[p] = rank_of(p);
    for (int p = 1; p < NODES; p++) {
        int least = p;
        for (int q = p + 1; q <= NODES; q++) if (rank[q] < rank[least]) least = q;
        if (least != p) { exchange_nodes(p, least); EXCHANGE(unsigned, rank[p], rank[least]); }
    }
}

/* ---- Counterexamples, which `pan -r` replays. Nodes are printed with the numbers that they began with. ---- */

static int acting; /* the node whose actions are on the current line */

static void print_action(const char *name) {
    if (now.n != acting) printf("%sn%d:", acting ? "; " : "", ORIGINAL(now.n));
    acting = now.n;
    printf(" %s", name);
}

static void print_nodes(void) {
    printf("\n   ");
    acting = NONE;
    for (int original = 1; original <= NODES; original++) {
        for (int p = 1; p <= NODES; p++) {
            struct Node *r = &now.node[p - 1];
            if (ORIGINAL(p) != original) continue;
            printf(" | n%d %c term=%d commit=%d log=", original, "FPCL"[r->role], r->term, r->commit);
            for (int i = 1; i <= r->last; i++) {
                printf("%s%d%s", i > 1 ? "," : "", r->log.term[i], IS_CONFIGURATION(r->log.data[i]) ? "c" : "");
            }
        }
    }
    printf("\n");
}
