/* Preloaded into a program, this library makes every read of one file fail with EIO. UNREADABLE_FILE is a hard link to it. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(int fd)
{
	struct stat bad, file;
	if (stat(getenv("UNREADABLE_FILE"), &bad) != 0 || fstat(fd, &file) != 0 || bad.st_dev != file.st_dev || bad.st_ino != file.st_ino) {
		return 0;
	}
	errno = EIO;
	return 1;
}

ssize_t read(int fd, void *buffer, size_t size)
{
	return fails(fd) ? -1 : syscall(SYS_read, fd, buffer, size);
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset)
{
	return fails(fd) ? -1 : syscall(SYS_pread64, fd, buffer, size, offset);
}
