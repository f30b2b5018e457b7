# Builds $(OUT)/neon.so for exactly the Postgres whose pg_config is given.
PG_CONFIG ?= pg_config
MAJOR := $(shell $(PG_CONFIG) --version | sed 's/^PostgreSQL \([0-9]*\).*/\1/')
OUT ?= ../../build/lib/pg$(MAJOR)
CC ?= cc
OBJECTS_DIR := $(OUT)/neon.o.d
OBJECTS := $(patsubst %.c,$(OBJECTS_DIR)/%.o,$(wildcard *.c */*.c */*/*.c))

# the server's headers are not ours to lint: -isystem keeps -Wextra to this directory
CPPFLAGS += -D_GNU_SOURCE -iquote . -isystem $(shell $(PG_CONFIG) --includedir-server) -isystem $(shell $(PG_CONFIG) --includedir)
# The headers of Postgres 15 declare tree walkers without their parameters, which C23 reads as having none.
CFLAGS += -std=$(if $(filter 15,$(MAJOR)),gnu17,gnu2x) -O2 -g -fPIC -fno-strict-aliasing -fwrapv -fstack-protector-strong \
	-Wall -Wextra -Werror=incompatible-pointer-types -Werror=implicit-function-declaration \
	-Wmissing-prototypes -Wpointer-arith -Wno-unused-parameter $(NEON_EXTRA_CFLAGS)
LDFLAGS += -shared -Wl,-Bsymbolic -Wl,-z,relro -Wl,-z,now -Wl,--as-needed -L$(shell $(PG_CONFIG) --libdir)

all: $(OUT)/neon.so

$(OUT)/neon.so: $(OBJECTS)
	$(CC) $(LDFLAGS) -o $@.new $^ -lpq
	mv -f $@.new $@

$(OBJECTS_DIR)/%.o: %.c $(wildcard *.h */*.h) ../majors.h ../../neon_native/proxy/marks.h Makefile
	@mkdir -p $(@D)
	$(CC) $(CPPFLAGS) $(CFLAGS) -c -o $@ $<

clean:
	rm -rf $(OBJECTS_DIR) $(OUT)/neon.so

.PHONY: all clean
