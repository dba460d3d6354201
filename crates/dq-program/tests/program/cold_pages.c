/* Preloaded into a node, this library stands in for a file system such as ZFS, on which asking for pages does not bring
 * them into the kernel's cache. No page ever counts as resident, and each inquiry adds a byte to the file INQUIRIES. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

int mincore(void *address, size_t length, unsigned char *resident)
{
	int file = open(getenv("INQUIRIES"), O_WRONLY | O_APPEND | O_CLOEXEC);
	if (write(file, "?", 1) != 1) {
		abort();
	}
	close(file);
	size_t page = sysconf(_SC_PAGESIZE);
	for (size_t at = 0; at < length; at += page) {
		*resident++ = 0;
	}
	return 0;
}
