# The cluster on this machine: hosts made by the lab (systemd-nspawn), deployed like real servers, by ssh. Included by the Makefile.
LAB_HOSTS ?= broker1 sk1 sk2 sk3 ps1 store1 compute1
LAB := /usr/bin/python3 $(CURDIR)/lab
INVENTORY ?= inventory/lab

.PHONY: local image cluster lab lab-check psql shell destroy purge molecule

local: ## Run the whole system as plain processes, without root or hosts, until Ctrl-C (DATA=dir: where it keeps its data; EXTENSIONS="rum ...")
	@tools/install-packages venv build server
	@$(MAKE) --no-print-directory --silent venv ext
	@python -m neon_services.local $(if $(DATA),--data "$(DATA)") $(if $(CACHE_LIMIT_MB),--cache-limit-mb "$(CACHE_LIMIT_MB)") \
	  $(addprefix --extension=,$(EXTENSIONS))

image: ## Build the container image neon-local with Docker or podman (MAJOR=18: another Postgres than 17; BASE=mmdebstrap: without a registry)
	@tools/build-image $(or $(IMAGE),neon-local) $(BASE)

cluster: lab ## Create a cluster of 7 hosts on this machine, and verify it with SQL
	@echo "== deploying: ansible-playbook site.yml -i $(INVENTORY)"
	@ansible-playbook site.yml -i $(INVENTORY)
	@echo "== the cluster works. Open a session: make psql.  For Neon's own tools: make shell.  Remove it all: make destroy"

lab-check:
	@command -v python3 >/dev/null || { echo "error: python3 is missing: apt-get install python3" >&2; exit 2; }
	@$(LAB) check --before-install

lab: lab-check ## Create the hosts only
	@echo "== installing what is missing on this machine: packages, and .venv from requirements.lock"
	@tools/install-packages venv lab
	@$(MAKE) --no-print-directory venv
	@echo "== creating the hosts $(LAB_HOSTS)"
	@$(LAB) up $(LAB_HOSTS) --mirror postgresql-15,wireguard-tools,wireguard-go
	@$(LAB) list

psql: ## Open an SQL session on the first project
	@$(LAB) exec compute1 -- env -i PATH=/usr/bin:/bin TERM="$$TERM" LC_ALL=C.UTF-8 HOME=/root \
	  psql "$$(cat .cache/lab/secrets/connection)" $(PSQL_ARGS)

.cache/lab/secrets/api_key:
	@umask 077 && $(LAB) exec broker1 -- neon-api-key --name you > $@.new && mv $@.new $@

shell: .cache/lab/secrets/api_key ## Open a shell on the cluster's network, configured for neonctl and other Neon tools
	@proxy="$$(sed 's/.*hostaddr=//' .cache/lab/secrets/connection)" && \
	  $(LAB) run -- env NEON_API_HOST="https://$$proxy/api/v2" NEON_API_KEY="$$(cat $<)" PGHOSTADDR="$$proxy" \
	  NODE_EXTRA_CA_CERTS=$(CURDIR)/.cache/lab/secrets/certificate/ca-private.pem $(or $(COMMAND),$${SHELL:-/bin/bash})

destroy: ## Remove the cluster and its hosts; images and built artifacts stay in .cache for the next time
	@$(LAB) destroy
	@rm -rf .cache/lab/secrets

purge: destroy ## Remove the cluster and its hosts, and also images and artifacts
	@rm -rf .cache/lab .cache/artifacts

MOLECULE_SCENARIOS ?= cluster single_node compute_agent operations object_store postgres storage_broker safekeeper firewall
# Two scenarios at a time, the longest first: each has a lab of its own, and most of its time it waits.
molecule: lab-check venv ## Run the role tests and the cluster's end-to-end tests on lab hosts
	@tools/install-packages lab
	@$(MAKE) --no-print-directory $(if $(word 2,$(MOLECULE_SCENARIOS)),--jobs=2 --output-sync=target) $(MOLECULE_SCENARIOS:%=hosts-%)

# The lock: in CI, make test and a shard may both want a scenario's lab.
hosts-%:
	@mkdir -p build && flock --close build/hosts-$*.lock tools/part "hosts: $*" molecule test -s $*
