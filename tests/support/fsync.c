/* An fsync that fails for one file or directory. */
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int file) {
    const char *path = getenv("TIDEGATE_TEST_FSYNC");
    struct stat named, given;
    if (path && stat(path, &named) == 0 && fstat(file, &given) == 0 &&
        named.st_dev == given.st_dev && named.st_ino == given.st_ino) {
        errno = EIO;
        return -1;
    }
    return syscall(SYS_fsync, file);
}
