/*
 * patches.h
 *		The only code that writes to the server's read-only memory.
 *
 * docs/internals/server-changes.md lists everything that is replaced through it.
 */
#ifndef NEON_PATCHES_H
#define NEON_PATCHES_H

#include "base/base.h"

/* ---- smgr_override.c */
typedef struct NeonOverride
{
	void	   *original;		/* a function of md.c */
	void	   *wrapper;
	const char *name;
	int			kind;			/* NeonWrapper */
} NeonOverride;

extern void neon_install_overrides(const NeonOverride *overrides, int count);
extern void neon_replace_pointer(void **place, void *value);
extern void neon_replace_import(void *original, void *replacement, const char *name);
extern void neon_replace_in_library(void *within, void *original, void *replacement);
extern void neon_replace_function(PGFunction original, PGFunction replacement, const char *name);
extern bool neon_is_replaced(const char *symbol);

/* ---- jit.c */
extern void *neon_wrap_jit_provider(const char *name, void *function);

/* ---- direct_calls.c */
extern void neon_refuse_direct_calls(const NeonOverride *overrides, int count);

#endif							/* NEON_PATCHES_H */
