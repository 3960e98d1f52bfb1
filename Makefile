# `make help` lists the targets. Each installs the tools that it needs, or names what is missing.
# This file has the everyday targets. mk/ has the others, and the commands that they share.

# Passed to `claimlock serve`, as in: make run ARGS='--grpc-addr 127.0.0.1:7430 --http-addr 127.0.0.1:7431 --data-dir /var/tmp/claimlock-2'
ARGS ?=
# Part of a test name, as in: make unit TEST=transitions::
TEST ?=
# For `make test-affected`: the branch or commit to compare with. The default is origin/main, or else main.
BASE ?=

include mk/commands.mk

help:
	@echo 'Common targets:' && $(call list-targets,##!)
	@printf '\nOther targets:\n' && $(call list-targets,##)

run: ##! Build and serve on an embedded Redis. ARGS go to `claimlock serve`.
	@$(needs) build server
	cargo build $(quick-build)
	@scripts/try-next.sh
	@exec cargo run $(quick-build) --quiet -- serve $(ARGS)

crash-demo: python-client ## Kill workers at random, and count duplicate charges and charges without an order.
	@$(needs) build server postgresql
	$(if $(CLAIMLOCK_BIN),,cargo build $(quick-build))
	CLAIMLOCK_BIN=$(or $(CLAIMLOCK_BIN),target/release/claimlock) clients/python/.venv/bin/python examples/exactly-once/demo.py

shop: python-client ## Start the example shop with a fake payment provider, and print its URL.
	@$(needs) build server postgresql
	$(if $(CLAIMLOCK_BIN),,cargo build $(quick-build))
	@exec env CLAIMLOCK_BIN=$(or $(CLAIMLOCK_BIN),target/release/claimlock) PYTHONPATH=examples/shop$(PYTHONPATH:%=:%) \
		clients/python/.venv/bin/python -m demo

run-cluster: ## Serve twice on a local Redis Cluster with replicas, to try a failover.
	@$(needs) build redis-server go
	cargo build --release --locked
	$(go) build -o $(CURDIR)/target/lab/ ./cmd/$@
	@exec env CLAIMLOCK_BIN=$(CURDIR)/target/release/claimlock target/lab/$@

check: lint ## Format, lint, types and unit tests.
	@$(needs) cargo-nextest
	$(nextest) check

# `test` runs the unit tests, and the tests in tests/it whose names contain none of these. `test-rest` runs the others.
left-for-rest := cli:: compat:: faults:: rust_client:: ledger::fault_points:: ledger::storm:: ::cluster realtime_ promtool_
service-tools := build redis-server postgresql pgbouncer faketime openssl curl jq ps
test: ##! Test the service on real Redis and PostgreSQL.
	@$(needs) $(service-tools)
	@scripts/dependency-cache.sh restore
	cargo test $(workspace) --lib --test it --no-run
	$(cargo-test) --lib
	$(cargo-test) --test it -- $(left-for-rest:%=--skip %)
	@echo 'The service passed its tests. Left out:'
	@echo '  make test-rest   lint, types, the clients, the CLI, faults, timing and compatibility; `make test-ci` runs both'
	@echo '  make test-full   stress tests, Redis Cluster, other Redis versions, upgrades, examples and packages'

test-ci: test test-rest ##! The checks and tests that CI runs: `test`, and then `test-rest`.

test-affected: ##! Only the lint and tests for the files that differ from BASE.
	@scripts/test-affected.sh $(BASE)

unit: test-needs all-clients other-needs ##! Run the tests of any tier whose names contain TEST.
	$(nextest) default $(if $(TEST),--ignore-default-filter --filterset 'default() | test(/\bstress_|^matrix::|::cluster$$/)' $(TEST))

generate: ##! Regenerate the clients' stubs, the root package.json, the reference pages and the OpenAPI description.
	@$(needs) build node python go
	@scripts/typescript-needs.sh
	@scripts/generate-clients.sh typescript
	@scripts/python-needs.sh
	@scripts/generate-clients.sh python
	@CGO_ENABLED=0 scripts/generate-clients.sh go
	@scripts/generate-clients.sh rust
	CLAIMLOCK_GENERATE=1 cargo test $(workspace) --lib -- cli::reference connect::openapi rpc::reference

clean: ## Remove the build output.
	cargo clean

include mk/gate.mk mk/clients.mk mk/docs.mk mk/lint.mk mk/test-full.mk mk/compat.mk mk/bench.mk mk/release.mk

# Only the Python extension and the targets under target/ are files.
.PHONY: $(shell sed -nE 's/^([a-z0-9 -]+):( .*)?$$/\1/p' $(MAKEFILE_LIST))
