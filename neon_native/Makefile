# $(OUT)/libneon_native.so, which the services load with ctypes.  It needs no Postgres, and serves every major:
#   threads/     a pool of threads for work that has several parts
#   wal/         the scanner that finds where WAL records end
#   lane/        the commit fast path of safekeepers and the walproposer
#   pageserver/  reads of pages, and the bulk work of writing layers
#   proxy/       the relay of sessions, with TLS, and rows as JSON
# Objects go to $(OUT) too; nothing is written next to the sources.
include flags.mk
OUT ?= ../build/lib/native
OBJECTS := $(patsubst %.c,$(OUT)/objects/%.o,$(wildcard */*.c))

$(OUT)/libneon_native.so: $(OBJECTS)
	$(CC) $(LDFLAGS) -Wl,-soname,$(@F) -o $@.new $^ -l:libzstd.so.1 -lssl -lcrypto
	mv -f $@.new $@

$(OUT)/objects/%.o: %.c Makefile flags.mk
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) -c -o $@ $<

-include $(OBJECTS:.o=.d)
