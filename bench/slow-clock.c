// A library for LD_PRELOAD that divides the rate of all clocks by SLOWDOWN. The wall clock is correct
// at ORIGIN, in seconds since 1970. See request_cost.py.
//
// libfaketime is not used, because its own instructions would be counted at every call.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <sys/syscall.h>
#include <time.h>

static constexpr long SECOND = 1'000'000'000;

static long to_nanoseconds(const struct timespec *time) {
    return time->tv_sec * SECOND + time->tv_nsec;
}

static struct timespec from_nanoseconds(long time) {
    return (struct timespec){time / SECOND, time % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    if (real(clock, time) != 0) return -1;
    long origin = clock == CLOCK_REALTIME ? ORIGIN * SECOND : 0;
    *time = from_nanoseconds(origin + (to_nanoseconds(time) - origin) / SLOWDOWN);
    return 0;
}

// Rust's standard library passes deadlines of the monotonic clock to the kernel. A relative timeout
// needs no conversion, because its caller reads the clock and waits again.
long syscall(long number, long a, long operation, long c, struct timespec *deadline, long e, long f) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    struct timespec converted;
    if (number == SYS_futex && (int)operation == FUTEX_WAIT_BITSET_PRIVATE && deadline) {
        converted = from_nanoseconds(to_nanoseconds(deadline) * SLOWDOWN);
        deadline = &converted;
    }
    return real(number, a, operation, c, deadline, e, f);
}
