/* Preloaded into Valkey, so that a clock that libfaketime has frozen stays exact.
 *
 * Valkey reads the system clock at most once per millisecond, and in between adds the progress of its monotonic
 * clock. A frozen TIME would therefore advance and step back. With whole milliseconds, there is nothing to add.
 * A running clock keeps its microseconds, which order keep-alive requests. */

#include <stdint.h>
#include <time.h>

/* Valkey chooses its monotonic clock only if this is unset. */
extern uint64_t (*getMonotonicUs)(void);

/* Tests freeze clocks in the year 2100, local time. */
static const time_t FROZEN_FROM = 4000000000;

static uint64_t monotonic(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    uint64_t micros = (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000;
    return time(NULL) < FROZEN_FROM ? micros : (micros + 999) / 1000 * 1000;
}

__attribute__((constructor)) static void install(void) { getMonotonicUs = monotonic; }
