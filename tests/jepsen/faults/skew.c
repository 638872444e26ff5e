/* Changes the clocks of a process that loads this library with LD_PRELOAD (see clocks.py).
 *
 * SKEW_SPEED is the rate of all clocks. SKEW_FILE names a file with one 64-bit integer, which is added to the wall
 * clock, in nanoseconds, and may change at any time. Timeouts and deadlines are converted to the true clocks.
 *
 * libfaketime 0.9.10 converts the deadlines on the monotonic clock wrongly. Under it, Python's time.sleep fails, and
 * the waits for locks and for the GIL either spin or never time out.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

constexpr int64_t SECOND = 1'000'000'000;
constexpr time_t YEARS_30 = 30 * 365 * 86'400;

#define REAL(name) ({ static typeof(name) *found; found ? found : (found = dlsym(RTLD_NEXT, #name)); })

static double speed = 1;
static int64_t started, none;
static volatile int64_t *offset = &none;

static int64_t nanoseconds(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

static struct timespec timespec_of(int64_t time) { return (struct timespec){time / SECOND, time % SECOND}; }

static int64_t true_time(clockid_t clock) {
    struct timespec now;
    REAL(clock_gettime)(clock, &now);
    return nanoseconds(&now);
}

[[gnu::constructor]] static void start() {
    started = true_time(CLOCK_MONOTONIC);
    if (getenv("SKEW_SPEED")) speed = atof(getenv("SKEW_SPEED"));
    if (getenv("SKEW_FILE")) {
        int file = open(getenv("SKEW_FILE"), O_RDONLY);
        offset = mmap(nullptr, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
        if (offset == MAP_FAILED) abort();
        close(file);
    }
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    bool is_wall = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    int64_t time;
    if (is_wall) {
        time = true_time(CLOCK_REALTIME) + *offset + (int64_t)((true_time(CLOCK_MONOTONIC) - started) * (speed - 1));
    } else if (clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE) {
        time = started + (int64_t)((true_time(CLOCK_MONOTONIC) - started) * speed);
    } else {
        return REAL(clock_gettime)(clock, now);
    }
    *now = timespec_of(time);
    return 0;
}

int gettimeofday(struct timeval *now, [[maybe_unused]] void *zone) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    TIMESPEC_TO_TIMEVAL(now, &exact);
    return 0;
}

time_t time(time_t *now) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    return now ? *now = exact.tv_sec : exact.tv_sec;
}

/* Returns the true time at which the changed clock will reach the deadline. */
static struct timespec true_deadline(clockid_t clock, const struct timespec *deadline) {
    struct timespec now;
    clock_gettime(clock, &now);
    if (deadline->tv_sec > now.tv_sec + YEARS_30) return *deadline; /* it means "never", and could overflow */
    int64_t left = nanoseconds(deadline) - nanoseconds(&now);
    return timespec_of(true_time(clock) + (left > 0 ? (int64_t)(left / speed) : 0));
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    struct timespec real = flags & TIMER_ABSTIME ? true_deadline(clock, time) : timespec_of(nanoseconds(time) / speed);
    return REAL(clock_nanosleep)(clock, flags, &real, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *deadline) {
    struct timespec real = true_deadline(clock, deadline);
    return REAL(sem_clockwait)(semaphore, clock, &real);
}

int sem_timedwait(sem_t *semaphore, const struct timespec *deadline) {
    return sem_clockwait(semaphore, CLOCK_REALTIME, deadline);
}

int pthread_cond_clockwait(pthread_cond_t *cond, pthread_mutex_t *mutex, clockid_t clock, const struct timespec *end) {
    struct timespec real = true_deadline(clock, end);
    return REAL(pthread_cond_clockwait)(cond, mutex, clock, &real);
}

/* A condition variable does not reveal its clock, but the deadline does: no machine has been up for 30 years. */
int pthread_cond_timedwait(pthread_cond_t *cond, pthread_mutex_t *mutex, const struct timespec *end) {
    return pthread_cond_clockwait(cond, mutex, end->tv_sec > YEARS_30 ? CLOCK_REALTIME : CLOCK_MONOTONIC, end);
}

int epoll_pwait(int poller, struct epoll_event *events, int count, int milliseconds, const sigset_t *signals) {
    int real = milliseconds > 0 ? (int)(milliseconds / speed + 0.999) : milliseconds;
    return REAL(epoll_pwait)(poller, events, count, real, signals);
}

int epoll_wait(int poller, struct epoll_event *events, int count, int milliseconds) {
    return epoll_pwait(poller, events, count, milliseconds, nullptr);
}
