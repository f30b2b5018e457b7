# How the services' C is compiled, here, in postgres_ext/ and for the fuzzers.
NATIVE := $(patsubst %/,%,$(dir $(lastword $(MAKEFILE_LIST))))
CPPFLAGS += -D_GNU_SOURCE -MMD -MP $(addprefix -I$(NATIVE)/,. threads wal lane pageserver proxy)
# This is C23. Debian 12 servers compile it with GCC 12, which knows only this name for it, and only a part of its features.
CFLAGS += -std=gnu2x -O2 -g -fPIC -fno-strict-aliasing -fwrapv -fstack-protector-strong -Wall -Wextra -Werror -Wmissing-prototypes \
	$(NEON_EXTRA_CFLAGS)
LDFLAGS += -shared -Wl,-z,relro -Wl,-z,now $(NEON_EXTRA_CFLAGS)
