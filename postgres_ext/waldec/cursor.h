/*
 * Reading untrusted bytes in order, never beyond their end.
 */
#ifndef NEON_CURSOR_H
#define NEON_CURSOR_H

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

typedef struct Cursor
{
	const uint8_t *at;
	uint32_t	left;
} Cursor;

static inline bool
take(Cursor *cursor, void *to, uint32_t len)
{
	if (cursor->left < len)
		return false;
	memcpy(to, cursor->at, len);
	cursor->at += len;
	cursor->left -= len;
	return true;
}

static inline bool
skip(Cursor *cursor, uint32_t len)
{
	if (cursor->left < len)
		return false;
	cursor->at += len;
	cursor->left -= len;
	return true;
}

#endif
