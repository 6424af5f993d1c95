/* The wall clock of one process, ahead of the machine's by the seconds written in a file. */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int file = -1;

__attribute__((constructor)) static void open_file(void) {
    const char *path = getenv("TIDEGATE_TEST_CLOCK");
    if (path) file = open(path, O_RDONLY | O_CLOEXEC);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    char seconds[32] = {0};
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && clock == CLOCK_REALTIME && pread(file, seconds, sizeof seconds - 1, 0) > 0)
        now->tv_sec += atoll(seconds);
    return result;
}
