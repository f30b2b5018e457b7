# Compiled parts, for exactly the Postgres whose pg_config is given, into $(OUT):
#   libneon_waldec.so  what services load with ctypes: waldec/ (WAL decoder), lane/ (commit fast path), pageserver/,
#                      inline_redo/, proxy/
#   neon_redo.so       makes the server binary a WAL redo helper (LD_PRELOAD)
#   neon.so            the compute-side library (neon/)
# Objects go to $(OUT) too; nothing is written next to the sources.
PG_CONFIG ?= pg_config
MAJOR := $(shell $(PG_CONFIG) --version | sed 's/^PostgreSQL \([0-9]*\).*/\1/')
OUT ?= ../build/lib/pg$(MAJOR)
CC ?= cc
CLANG ?= clang
OBJECTS_DIR := $(OUT)/waldec.o.d
FUZZ_DIR := $(OUT)/fuzz

# the server's headers are not ours to lint: -isystem keeps the warnings to our sources
CPPFLAGS += -D_GNU_SOURCE -isystem $(shell $(PG_CONFIG) --includedir-server)
CFLAGS += -std=gnu11 -O2 -g -fPIC -fno-strict-aliasing -fwrapv -fstack-protector-strong -Wall -Wextra -Werror -Wmissing-prototypes
LDFLAGS += -shared -Wl,-z,relro -Wl,-z,now

WALDEC := $(wildcard waldec/*.c)
PAGESERVER := $(wildcard pageserver/*.c)
INLINE_REDO := $(wildcard inline_redo/*.c)
LANE := $(wildcard lane/*.c)
PROXY := $(wildcard proxy/*.c)
REDO := $(wildcard redo/*.c)
WALDEC_OBJECTS := $(patsubst %.c,$(OBJECTS_DIR)/%.o,$(WALDEC) $(PAGESERVER) $(INLINE_REDO) $(LANE) $(PROXY))
REDO_OBJECTS := $(REDO:%.c=$(OBJECTS_DIR)/%.o)
HEADERS := $(wildcard waldec/*.h pageserver/*.h inline_redo/*.h lane/*.h proxy/*.h redo/*.h)

all: $(OUT)/libneon_waldec.so $(if $(REDO),$(OUT)/neon_redo.so) neon

$(OUT)/libneon_waldec.so: $(WALDEC_OBJECTS)
	$(CC) $(LDFLAGS) -o $@.new $^ -l:libzstd.so.1
	mv -f $@.new $@

# -Bsymbolic: the server has a die() of its own, and the dynamic linker would take that one
$(OUT)/neon_redo.so: $(REDO_OBJECTS)
	$(CC) $(LDFLAGS) -Wl,-Bsymbolic -o $@.new $^ -ldl
	mv -f $@.new $@

$(OBJECTS_DIR)/%.o: %.c $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) -Iwaldec -c -o $@ $<

neon:
	@if [ -f neon/Makefile ]; then $(MAKE) --no-print-directory -C neon PG_CONFIG=$(PG_CONFIG) OUT=$(abspath $(OUT)); fi

# Decoder, lanes and the answers to page requests with the sanitizers, each with a fuzzing driver of its own: $(OUT)/fuzz/waldec_fuzz SEED ITERATIONS FILE...
FUZZ_SOURCES := ../tests/fuzz/waldec_fuzz.c $(WALDEC)
LANE_FUZZ_SOURCES := $(wildcard ../tests/fuzz/lane_fuzz/*.c) $(LANE) $(WALDEC)
SANITIZERS := -fsanitize=address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer

sanitize: $(FUZZ_DIR)/waldec_fuzz $(FUZZ_DIR)/lane_fuzz $(FUZZ_DIR)/pagestream_fuzz $(FUZZ_DIR)/relay_fuzz $(FUZZ_DIR)/inline_redo_fuzz

$(FUZZ_DIR)/inline_redo_fuzz: ../tests/fuzz/inline_redo_fuzz.c $(INLINE_REDO) waldec/record.c $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(SANITIZERS) -Iwaldec -Iinline_redo -o $@ $(filter %.c,$^)

$(FUZZ_DIR)/relay_fuzz: ../tests/fuzz/relay_fuzz.c $(PROXY) $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(SANITIZERS) -Iproxy -o $@ $(filter %.c,$^)

$(FUZZ_DIR)/pagestream_fuzz: ../tests/fuzz/pagestream_fuzz.c $(PAGESERVER) waldec/crc32c.c $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(SANITIZERS) -Iwaldec -Ipageserver -o $@ $(filter %.c,$^) -l:libzstd.so.1

$(FUZZ_DIR)/waldec_fuzz: $(FUZZ_SOURCES) $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(SANITIZERS) -Iwaldec -o $@ $(FUZZ_SOURCES)

$(FUZZ_DIR)/lane_fuzz: $(LANE_FUZZ_SOURCES) $(wildcard ../tests/fuzz/lane_fuzz/*.h) $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(SANITIZERS) -Iwaldec -Ilane -o $@ $(LANE_FUZZ_SOURCES)

# The decoder's with libFuzzer, until stopped or for SECONDS: make fuzz SECONDS=600 CORPUS=directory
SECONDS ?= 60
CORPUS ?= $(FUZZ_DIR)/corpus

fuzz: $(FUZZ_DIR)/waldec_libfuzzer
	@mkdir -p $(CORPUS)
	cd $(FUZZ_DIR) && ./waldec_libfuzzer -max_total_time=$(SECONDS) -max_len=65536 $(abspath $(CORPUS))

$(FUZZ_DIR)/waldec_libfuzzer: $(FUZZ_SOURCES) $(HEADERS) Makefile
	@mkdir -p $(@D)
	$(CLANG) $(CPPFLAGS) $(CFLAGS) $(SANITIZERS) -fsanitize=fuzzer -DLIBFUZZER -Iwaldec -o $@ $(FUZZ_SOURCES)

clean:
	rm -rf $(OBJECTS_DIR) $(FUZZ_DIR) $(OUT)/libneon_waldec.so $(OUT)/neon_redo.so

.PHONY: all clean fuzz neon sanitize
