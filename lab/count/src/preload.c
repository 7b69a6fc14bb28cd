// Removes the two effects of timing on the counts. Each measured process preloads this library.
//
// - The clocks stop. Callgrind slows a process about fifty times, so the node would otherwise treat every handler as
//   slow, take migrated connections back, and run its periodic work many times too often.
// - The threads of all processes take turns in a fixed order. Each thread runs until it has nothing to do, so every
//   run has the same batches.
//
// Both effects begin after the cluster has formed. This file is C because it replaces functions of the C library.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <poll.h>
#include <semaphore.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

enum { CLOCKS = CLOCK_BOOTTIME + 1, MAX_PROCESSES = 3, MAX_THREADS = 8, PLACES = MAX_PROCESSES * MAX_THREADS };

// The state that all processes share through a file.
static struct {
    atomic_bool is_stopped;
    struct timespec times[CLOCKS];
    atomic_bool has_first_turn_begun;
    // The number of consecutive turns without work, and the real time in seconds at which they became a stall.
    long idle_turns;
    time_t stalled_since;
    _Atomic long jumps;
    struct {
        atomic_bool is_taken;
        sem_t turn;
    } places[PLACES];
} *shared;

static int process;

// This thread's place in the order of turns, or -1 before its first turn.
static _Thread_local int place = -1;

static void fail(const char *what) {
    perror(what);
    _exit(1);
}

__attribute__((constructor)) static void open_shared_state(void) {
    int file = open(getenv("COUNT_SHARED_FILE"), O_RDWR | O_CREAT, 0600);
    if (file < 0 || ftruncate(file, sizeof *shared) < 0) fail("cannot open the shared file");

    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (shared == MAP_FAILED) fail("cannot map the shared file");
    close(file);

    process = atoi(getenv("COUNT_PROCESS"));
}

static bool is_stopped(void) {
    return shared && shared->is_stopped;
}

static void advance_clocks(long milliseconds) {
    for (struct timespec *time = shared->times; time < shared->times + CLOCKS; time++) {
        long nanoseconds = time->tv_nsec + milliseconds * 1000000;
        time->tv_sec += nanoseconds / 1000000000;
        time->tv_nsec = nanoseconds % 1000000000;
    }
}

// Receives the commands of preload.rs. Safe Rust can call `chdir`, and the node never does.
int chdir(const char *path) {
    if (strcmp(path, "/count/stop-clocks") == 0) {
        for (int clock = 0; clock < CLOCKS; clock++) syscall(SYS_clock_gettime, clock, &shared->times[clock]);
        shared->is_stopped = true;
    } else if (strcmp(path, "/count/advance-clocks") == 0) {
        advance_clocks(1);
    } else if (strcmp(path, "/count/dump") == 0) {
        CALLGRIND_DUMP_STATS;
    } else {
        return syscall(SYS_chdir, path);
    }
    return 0;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (!is_stopped() || clock < 0 || clock >= CLOCKS) return syscall(SYS_clock_gettime, clock, time);
    *time = shared->times[clock];
    return 0;
}

// While the clocks are stopped, no sleep ends. This keeps the node's watchdog out of the counts.
int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    while (is_stopped()) pause();
    return syscall(SYS_clock_nanosleep, clock, flags, time, left) < 0 ? errno : 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    while (is_stopped()) pause();
    return syscall(SYS_nanosleep, time, left);
}

// Nor does a wait for a futex time out, as that of an idle thread in tokio's blocking pool would.
long syscall(long number, ...) {
    static long (*_Atomic real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");

    long args[6];
    va_list list;
    va_start(list, number);
    for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
    va_end(list);

    int command = args[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && is_stopped() && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET)) args[3] = 0;
    return real(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}

static void await_turn(void) {
    while (sem_wait(&shared->places[place].turn) < 0) {}
}

static void take_place(void) {
    // Until now, the process has run several times as fast without instrumentation.
    CALLGRIND_START_INSTRUMENTATION;

    static atomic_int other_threads;
    int thread = gettid() == getpid() ? 0 : ++other_threads;
    if (thread >= MAX_THREADS || process >= MAX_PROCESSES) {
        errno = ERANGE;
        fail("too many threads or processes take turns");
    }

    place = process * MAX_THREADS + thread;
    sem_init(&shared->places[place].turn, true, 0);
    shared->places[place].is_taken = true;
    if (atomic_exchange(&shared->has_first_turn_begun, true)) await_turn();
}

// On a loaded machine, the clocks may stop while a node is recovering from a late ping, which needs timers. So if no
// thread has had work for two seconds, the clocks jump forward and all threads check their timers.
static void jump_if_stalled(void) {
    if (++shared->idle_turns < PLACES) return;

    struct timespec now;
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
    if (shared->idle_turns == PLACES) shared->stalled_since = now.tv_sec;
    if (now.tv_sec - shared->stalled_since <= 2) return;

    fputs("note: no thread has work; advancing the clocks by 250 ms\n", stderr);
    advance_clocks(250);
    shared->jumps++;
}

// Returns when it is this thread's turn and the thread has work. profile.rs subtracts the cost of this function by
// its name, so the compiler must neither inline nor rename it.
__attribute__((noinline)) void count_wait_for_work(int epoll) {
    long jumps = shared->jumps;
    if (place < 0) take_place();

    while (shared->jumps == jumps && poll(&(struct pollfd){.fd = epoll, .events = POLLIN}, 1, 0) < 1) {
        jump_if_stalled();

        int next = (place + 1) % PLACES;
        while (!shared->places[next].is_taken) next = (next + 1) % PLACES;
        sem_post(&shared->places[next].turn);
        await_turn();
    }
    shared->idle_turns = 0;
}

int epoll_wait(int epoll, struct epoll_event *events, int capacity, int timeout) {
    // A thread that only checks for events keeps its turn.
    if (is_stopped() && timeout != 0) {
        count_wait_for_work(epoll);
        timeout = 0;
    }
    return epoll_pwait(epoll, events, capacity, timeout, NULL);
}
