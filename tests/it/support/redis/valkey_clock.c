/* Preloaded into Valkey, so that a clock that libfaketime has frozen stays exact.
 *
 * Valkey reads the system clock at most once per millisecond, and in between adds the progress of its monotonic
 * clock. A frozen TIME would therefore advance and step back. With whole milliseconds, there is nothing to add. */

#include <stdint.h>
#include <time.h>

/* Valkey chooses its monotonic clock only if this is unset. */
extern uint64_t (*getMonotonicUs)(void);

static uint64_t whole_milliseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000000 * 1000;
}

__attribute__((constructor)) static void install(void) { getMonotonicUs = whole_milliseconds; }
