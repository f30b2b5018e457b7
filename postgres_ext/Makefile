# What needs the headers of a server, for exactly the Postgres whose pg_config is given, into $(OUT):
#   neon.so            the compute-side library (neon/)
#   neon_redo.so       makes the server binary a WAL redo helper (redo/, LD_PRELOAD)
#   libneon_waldec.so  what the services need to know of this major's records: waldec/ (decoder) and inline_redo/
# Objects go to $(OUT) too; nothing is written next to the sources.
include ../neon_native/flags.mk
PG_CONFIG ?= pg_config
MAJOR := $(shell $(PG_CONFIG) --version | sed 's/^PostgreSQL \([0-9]*\).*/\1/')
OUT ?= ../build/lib/pg$(MAJOR)
OBJECTS_DIR := $(OUT)/objects

# the server's headers are not ours to lint: -isystem keeps the warnings to our sources
CPPFLAGS += -Iwaldec -isystem $(shell $(PG_CONFIG) --includedir-server)

WALDEC_OBJECTS := $(patsubst %.c,$(OBJECTS_DIR)/%.o,$(wildcard waldec/*.c inline_redo/*.c))
REDO_OBJECTS := $(patsubst %.c,$(OBJECTS_DIR)/%.o,$(wildcard redo/*.c))

all: $(OUT)/libneon_waldec.so $(OUT)/neon_redo.so neon

# It depends on libneon_native.so, for which an empty library stands in at link time.
$(OUT)/libneon_waldec.so: $(WALDEC_OBJECTS)
	$(CC) -shared -Wl,-soname,libneon_native.so -o $(OBJECTS_DIR)/empty.so -x c /dev/null
	$(CC) $(LDFLAGS) -Wl,-rpath,'$$ORIGIN/../native' -o $@.new $^ -Wl,--no-as-needed $(OBJECTS_DIR)/empty.so
	mv -f $@.new $@

# -Bsymbolic: the server has a die() of its own, and the dynamic linker would take that one
$(OUT)/neon_redo.so: $(REDO_OBJECTS)
	$(CC) $(LDFLAGS) -Wl,-Bsymbolic -o $@.new $^ -ldl
	mv -f $@.new $@

$(OBJECTS_DIR)/%.o: %.c Makefile $(NATIVE)/flags.mk
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) -c -o $@ $<

neon:
	@$(MAKE) --no-print-directory -C neon PG_CONFIG=$(PG_CONFIG) OUT=$(abspath $(OUT))

clean:
	rm -rf $(OBJECTS_DIR) $(OUT)/libneon_waldec.so $(OUT)/neon_redo.so

-include $(WALDEC_OBJECTS:.o=.d) $(REDO_OBJECTS:.o=.d)
.PHONY: all clean neon
