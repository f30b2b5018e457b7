/*
 * Redo of the most frequent heap and B-tree records in the caller's thread, which saves the exchange with a redo helper.
 *
 * Invariants: a page that is rebuilt here is the helper's, byte for byte; any other history is refused and goes to the helper.
 * Tenants can forge both page and records, and there is no sandbox here: so no offset or length is used before it is checked,
 * and every byte of the result comes from the arguments.
 */
#ifndef NEON_INLINE_REDO_H
#define NEON_INLINE_REDO_H

#include "redo_pool.h"

extern InlineRedo inline_redo;

#endif
