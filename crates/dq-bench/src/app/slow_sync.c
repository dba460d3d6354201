/* Makes each sync take SYNC_US microseconds longer, and counts it by adding a byte to the file SYNC_COUNTER. dq-bench
 * preloads it into programs whose data is in memory.
 *
 * dq calls fsync and fdatasync. C dqlite writes its log with io_submit, to files that are opened with O_DSYNC. On tmpfs it
 * does that in its thread pool, so the delay does not stall its event loop. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int counter;
static int delay_us;

__attribute__((constructor)) static void configure(void)
{
	counter = open(getenv("SYNC_COUNTER"), O_WRONLY | O_APPEND | O_CLOEXEC);
	delay_us = atoi(getenv("SYNC_US"));
}

long syscall(long number, ...)
{
	/* Not set in the constructor, since those of other libraries may run first. */
	static long (*_Atomic next)(long, ...);
	if (!next)
		next = dlsym(RTLD_NEXT, "syscall");

	long arg[6];
	va_list list;
	va_start(list, number);
	for (int i = 0; i < 6; i++)
		arg[i] = va_arg(list, long);
	va_end(list);

	if (number == SYS_fsync || number == SYS_fdatasync || number == SYS_io_submit) {
		if (write(counter, "", 1) != 1)
			abort();
		usleep(delay_us);
	}
	return next(number, arg[0], arg[1], arg[2], arg[3], arg[4], arg[5]);
}

int fsync(int fd)
{
	return syscall(SYS_fsync, fd);
}

int fdatasync(int fd)
{
	return syscall(SYS_fdatasync, fd);
}
