/*
 * The way out after a fault that the helper cannot report to its client.
 */
#include "redo.h"

#include <stdarg.h>
#include <stdio.h>
#include <unistd.h>

/* One line to stderr and exit; the service logs it. */
void
die(const char *format,...)
{
	char		text[512];
	va_list		args;
	int			len;

	va_start(args, format);
	len = vsnprintf(text, sizeof(text) - 1, format, args);
	va_end(args);
	len = Min(len, (int) sizeof(text) - 2);
	text[len++] = '\n';
	if (write(STDERR_FILENO, text, len) < 0)
		_exit(4);
	_exit(3);
}
