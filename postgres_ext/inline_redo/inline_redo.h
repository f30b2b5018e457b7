/*
 * Redo of the most frequent heap and B-tree records in the caller's thread, which saves the exchange with a redo helper.
 * That costs more than most redo.  They are heap inserts, updates, deletes, row locks, pruning and all-visible marks, and inserts
 * into B-tree leaves.  test_redo_inline.py fuzzes this code, and compares it with each major's own redo.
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
