/* An epoll_wait that holds the first shard for as long as a file exists. */
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <unistd.h>

int epoll_wait(int epoll, struct epoll_event *events, int most, int timeout) {
    const char *path = getenv("TIDEGATE_TEST_STALL");
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    while (path && strcmp(thread, "shard-0") == 0 && access(path, F_OK) == 0) {
        usleep(10000);
    }
    return epoll_pwait(epoll, events, most, timeout, NULL);
}
