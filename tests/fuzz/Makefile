# The fuzzers, each with a driver of its own, into $(OUT).  Run one as: $(OUT)/waldec_fuzz SEED ITERATIONS FILE...
include ../../neon_native/flags.mk
PG_CONFIG ?= pg_config
OUT ?= ../../build/sanitized
CHECKS ?= -fsanitize=address,undefined -fno-sanitize-recover=all -fno-omit-frame-pointer
CLANG ?= clang
CPPFLAGS += -DNEON_ASSERTIONS $(addprefix -I../../postgres_ext/,waldec inline_redo) -isystem $(shell $(PG_CONFIG) --includedir-server)

objects = $(patsubst ../../%.c,$(OUT)/%.o,$(wildcard $(addprefix ../../,$1)))
FUZZERS := $(addprefix $(OUT)/,waldec_fuzz lane_fuzz pagestream_fuzz relay_fuzz kept_fuzz data_rows_fuzz inline_redo_fuzz)
WALDEC := tests/fuzz/waldec_fuzz.c postgres_ext/waldec/*.c neon_native/wal/*.c

all: $(FUZZERS)
$(OUT)/waldec_fuzz: $(call objects,$(WALDEC))
$(OUT)/lane_fuzz: $(call objects,tests/fuzz/lane_fuzz/*.c neon_native/lane/*.c neon_native/threads/*.c neon_native/wal/*.c)
$(OUT)/pagestream_fuzz: $(call objects,tests/fuzz/pagestream_fuzz.c neon_native/pageserver/*.c neon_native/threads/*.c neon_native/wal/crc32c.c)
$(OUT)/relay_fuzz: $(call objects,tests/fuzz/relay_fuzz.c neon_native/proxy/*.c)
$(OUT)/kept_fuzz: $(call objects,tests/fuzz/kept_fuzz.c neon_native/proxy/*.c)
$(OUT)/data_rows_fuzz: $(call objects,tests/fuzz/data_rows_fuzz.c neon_native/proxy/data_rows.c)
$(OUT)/inline_redo_fuzz: $(call objects,tests/fuzz/inline_redo_fuzz.c postgres_ext/inline_redo/*.c postgres_ext/waldec/record.c)

$(FUZZERS):
	$(CC) $(CHECKS) -o $@ $^ -l:libzstd.so.1 -lssl -lcrypto

$(OUT)/%.o: ../../%.c Makefile $(NATIVE)/flags.mk
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) $(CHECKS) -c -o $@ $<

# The decoder's with libFuzzer, until stopped or for SECONDS: make fuzz SECONDS=600 CORPUS=directory
SECONDS ?= 60
CORPUS ?= $(OUT)/corpus

fuzz:
	@mkdir -p $(CORPUS) $(OUT)
	$(CLANG) $(CPPFLAGS) $(CFLAGS) $(CHECKS) -fsanitize=fuzzer -DLIBFUZZER -o $(OUT)/waldec_libfuzzer $(wildcard $(addprefix ../../,$(WALDEC)))
	cd $(OUT) && ./waldec_libfuzzer -max_total_time=$(SECONDS) -max_len=65536 $(abspath $(CORPUS))

-include $(patsubst %.o,%.d,$(call objects,tests/fuzz/*.c tests/fuzz/*/*.c neon_native/*/*.c postgres_ext/*/*.c))
.PHONY: all fuzz
