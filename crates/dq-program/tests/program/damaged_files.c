/* Preloaded into a node, this library lets weeks pass, and stands in for bad sectors behind an intact page cache.
 *
 * For the thread that starts the weekly pass, each byte in the file WEEKS is a week. Direct reads of a file fail with EIO
 * if its owner may execute it, and with ENOMEM if its group may. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time)
{
	int result = syscall(SYS_clock_gettime, clock, time);
	char thread[16];
	struct stat weeks;
	if (clock == CLOCK_BOOTTIME && prctl(PR_GET_NAME, thread) == 0 && strcmp(thread, "dq-housekeeping") == 0 &&
	    stat(getenv("WEEKS"), &weeks) == 0) {
		time->tv_sec += weeks.st_size * 7 * 24 * 3600;
	}
	return result;
}

ssize_t pread64(int file, void *buffer, size_t size, off64_t offset)
{
	struct stat status;
	if (fcntl(file, F_GETFL) & O_DIRECT && fstat(file, &status) == 0 && status.st_mode & (S_IXUSR | S_IXGRP)) {
		errno = status.st_mode & S_IXUSR ? EIO : ENOMEM;
		return -1;
	}
	return syscall(SYS_pread64, file, buffer, size, offset);
}
