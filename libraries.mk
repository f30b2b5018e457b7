# The compiled libraries. Included by the Makefile.
PG_MAJORS ?= $(notdir $(wildcard /usr/lib/postgresql/*))

.PHONY: ext

ext: ## Compile the Postgres libraries for every installed Postgres major
	@for major in $(PG_MAJORS); do \
	  if [ -x /usr/lib/postgresql/$$major/bin/pg_config ] && [ -d /usr/include/postgresql/$$major/server ]; then \
	    $(MAKE) --no-print-directory -C postgres_ext PG_CONFIG=/usr/lib/postgresql/$$major/bin/pg_config OUT=$(CURDIR)/build/lib/pg$$major || exit 1; \
	  fi; done
