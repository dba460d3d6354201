/* Preloaded into a node, this library stands in for a file system such as ZFS, on which asking for pages does not bring
 * them into the kernel's cache. No page ever counts as resident, and each inquiry adds a byte to the file INQUIRIES.
 * While the file GATE exists, a thread that loads pages puts a byte in it, and waits as if the disk were slow. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static void count(void)
{
	int file = open(getenv("INQUIRIES"), O_WRONLY | O_APPEND | O_CLOEXEC);
	if (write(file, "?", 1) != 1) {
		abort();
	}
	close(file);
}

/* A node asks in this way if it has a system call filter, as in a container. */
ssize_t preadv2(int fd, const struct iovec *buffers, int number, off_t offset, int flags)
{
	count();
	errno = EAGAIN;
	return -1;
}

int mincore(void *address, size_t length, unsigned char *resident)
{
	count();
	size_t page = sysconf(_SC_PAGESIZE);
	for (size_t at = 0; at < length; at += page) {
		*resident++ = 0;
	}
	return 0;
}

int madvise(void *address, size_t length, int advice)
{
	char thread[16];
	const char *gate = getenv("GATE");
	if (gate != NULL && prctl(PR_GET_NAME, thread) == 0 && strcmp(thread, "dq-load") == 0) {
		while (truncate(gate, 1) == 0) {
			usleep(10000);
		}
	}
	return syscall(SYS_madvise, address, length, advice);
}
