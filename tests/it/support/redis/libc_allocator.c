/* Preloaded with libfaketime, which needs libc's allocator in place of jemalloc.
 *
 * Debian's Redis 8 and Valkey also call jemalloc's own functions, and mix their pointers with those of malloc and free.
 * Their flags only select an arena and a cache. */

#include <stdlib.h>

#define FLAGS __attribute__((unused)) int flags

void *mallocx(size_t size, FLAGS) { return malloc(size); }
void *rallocx(void *pointer, size_t size, FLAGS) { return realloc(pointer, size); }
void dallocx(void *pointer, FLAGS) { free(pointer); }
void sdallocx(void *pointer, __attribute__((unused)) size_t size, FLAGS) { free(pointer); }
size_t nallocx(size_t size, FLAGS) { return size; }
