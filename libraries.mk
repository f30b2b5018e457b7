# The compiled libraries. Included by the Makefile.
# An earlier target of the same run may install the packages, and $(wildcard) would remember that they were missing.
PG_MAJORS ?= $(shell ls /usr/lib/postgresql 2>/dev/null)
WITH_HEADERS = $(foreach major,$(PG_MAJORS),$(shell \
  test -e /usr/lib/postgresql/$(major)/bin/pg_config -a -e /usr/include/postgresql/$(major)/server && echo $(major)))
QUIETLY := --silent --no-print-directory --jobs=$(shell nproc)

.PHONY: ext fuzzers

ext: ## Compile the services' library, and the Postgres libraries for every installed Postgres major
	@$(MAKE) $(QUIETLY) -C neon_native OUT=$(CURDIR)/build/lib/native
	@for major in $(WITH_HEADERS); do \
	  $(MAKE) $(QUIETLY) -C postgres_ext PG_CONFIG=/usr/lib/postgresql/$$major/bin/pg_config OUT=$(CURDIR)/build/lib/pg$$major || exit 1; \
	done

# Checks that the C fuzzers compile and link.
# Without optimization and sanitizers, which take most of the compiler's time. The tests in tests/fuzz build their own.
fuzzers:
	@$(MAKE) $(QUIETLY) -C tests/fuzz PG_CONFIG=/usr/lib/postgresql/$(lastword $(WITH_HEADERS))/bin/pg_config \
	  OUT=$(CURDIR)/build/fuzzers CHECKS="-O0 -g0"
