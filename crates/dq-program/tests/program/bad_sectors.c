/* Preloaded into a program, this library gives dq-pages bad sectors. The file BAD_SECTORS has a byte for each slot, which is 1
 * if the slot is bad. Reading it fails with EIO, or with SIGBUS through a mapping that is made afterwards, until it is written. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { SLOT = 4096, SLOTS_MAX = 4096 };

/* Where the node has mapped the file. */
static char *base;

/* Returns whether this is the page file, and if so, which of its slots are bad. */
static int load(int fd, char *is_bad)
{
	char link[32], path[4096] = "";
	snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
	ssize_t length = readlink(link, path, sizeof path - 1);
	if (length < 9 || strcmp(path + length - 9, "/dq-pages") != 0) {
		return 0;
	}
	memset(is_bad, 0, SLOTS_MAX);
	int list = open(getenv("BAD_SECTORS"), O_RDONLY | O_CLOEXEC);
	if (read(list, is_bad, SLOTS_MAX) < 0) {
		abort();
	}
	close(list);
	return 1;
}

void *mmap(void *hint, size_t length, int protection, int flags, int fd, off_t offset)
{
	char is_bad[SLOTS_MAX], *start = (char *)syscall(SYS_mmap, hint, length, protection, flags, fd, offset);
	if (start == MAP_FAILED || fd < 0 || !load(fd, is_bad)) {
		return start;
	}
	for (size_t slot = 0; slot < SLOTS_MAX && slot < length / SLOT; slot++) {
		if (is_bad[slot]) {
			/* A page beyond the end of the file faults in the same way. */
			syscall(SYS_mmap, start + slot * SLOT, SLOT, protection, flags | MAP_FIXED, fd, 1L << 40);
		}
	}
	if ((fcntl(fd, F_GETFL) & O_ACCMODE) == O_RDWR) {
		base = start;
	}
	return start;
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset)
{
	char is_bad[SLOTS_MAX];
	if (load(fd, is_bad)) {
		for (size_t slot = offset / SLOT; slot < SLOTS_MAX && slot * SLOT < offset + size; slot++) {
			if (is_bad[slot]) {
				errno = EIO;
				return -1;
			}
		}
	}
	return syscall(SYS_pread64, fd, buffer, size, offset);
}

ssize_t pwrite64(int fd, const void *buffer, size_t size, off64_t offset)
{
	char is_bad[SLOTS_MAX];
	ssize_t written = syscall(SYS_pwrite64, fd, buffer, size, offset);
	if (written <= 0 || !load(fd, is_bad)) {
		return written;
	}
	for (size_t slot = offset / SLOT; slot < SLOTS_MAX && slot < (offset + written) / SLOT; slot++) {
		if (is_bad[slot]) {
			int list = open(getenv("BAD_SECTORS"), O_WRONLY | O_CLOEXEC);
			syscall(SYS_pwrite64, list, "", 1, slot);
			close(list);
			syscall(SYS_mmap, base + slot * SLOT, SLOT, PROT_READ, MAP_SHARED | MAP_FIXED, fd, slot * SLOT);
		}
	}
	return written;
}
