# `make help` lists the targets. Each installs the tools that it needs, or names what is missing.
# This file has the everyday targets, and mk/ the others.

# Passed to `claimlock serve`, as in: make run ARGS='--grpc-addr 127.0.0.1:7430 --http-addr 127.0.0.1:7431 --data-dir /var/tmp/claimlock-2'
ARGS ?=
# Part of a test name, as in: make unit TEST=transitions::
TEST ?=
# For `make test-affected`: the branch or commit to compare with. The default is origin/main, or else main.
BASE ?=
# Selects parts of `make test-full` or `make publish`, as in: make test-full PARTS='test-helm doc'
PARTS ?=

commit = $(or $(CLAIMLOCK_COMMIT),$(shell git describe --always --abbrev=12 --exclude '*' --dirty 2>/dev/null),unknown)
needs := scripts/install-needs.sh
workspace := --locked --workspace --all-features
nextest := scripts/nextest.sh
cargo-test := PROPTEST_CASES=64 $(JOBS:%=RUST_TEST_THREADS=%) scripts/test-env.sh cargo test $(workspace) --quiet
buf := clients/typescript/node_modules/.bin/buf
pytest := clients/python/.venv/bin/python -m pytest
go := CGO_ENABLED=0 go -C tests/robustness
# Maven's runs are too short to benefit from the optimising compiler.
mvn := MAVEN_OPTS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC' mvn --batch-mode --quiet --file clients/java
on-debug-binary := CLAIMLOCK_BIN=$(CURDIR)/target/debug/claimlock
test-go-client := $(on-debug-binary) CGO_ENABLED=1 CC=cc go -C clients/go test -race -count 1 work
quick-build := --release --locked --config .config/quick-build.toml
# Where install-needs.sh puts the tools that do not come from apt-get.
export TOOLS_DIR ?= $(HOME)/.local/share/claimlock-tools
export PATH := $(TOOLS_DIR)/node/bin:$(TOOLS_DIR)/go/bin:$(PATH):$(HOME)/.cargo/bin

# `test` runs the unit tests, and the tests in tests/it whose names contain none of these. `test-rest` runs the others.
left-for-rest := cli:: compat:: faults:: rust_client:: ledger::fault_points:: ledger::storm:: ::cluster realtime_ promtool_
service-tests := kind(lib) | (binary(it) $(foreach name,$(left-for-rest),- test($(name))))

service-tools := build redis-server postgresql pgbouncer faketime openssl curl jq ps
test-tools := $(service-tools) promtool prometheus cargo-nextest
# If one of these cannot be installed, `test-rest` puts it in MISSING_TOOLS and skips what needs it.
optional-tools := node python go java valkey sqlfluff actionlint rubocop grpcurl ruby-grpc plpgsql-check
export MISSING_TOOLS :=
skipped-without-node := the TypeScript client, the cross-language and history tests, and the proto and Go lint
skipped-without-python := the Python client, the cross-language and checkout tests, the released gateway and CLI programs, and the checks written in Python
skipped-without-go := the Go client, the cross-language and history tests, and the Go lint
skipped-without-java := the Java client and the cross-language tests
skipped-without-valkey := the smoke tests on Valkey
skipped-without-sqlfluff := the SQL lint
skipped-without-actionlint := the workflow lint
skipped-without-rubocop := the Ruby lint
skipped-without-grpcurl := the tutorial and examples for generated stubs
skipped-without-ruby-grpc := $(skipped-without-grpcurl)
skipped-without-plpgsql-check := the check of the SQL function bodies
# $(call with,TOOLS,TEXT) is TEXT, unless one of the tools is missing.
with = $(if $(filter $(1),$(MISSING_TOOLS)),,$(2))
# $(call client-tests,TOOLCHAINS) is a nextest filter for their tests in clients/conformance/tests/clients.rs.
client-tests = none()$(foreach tool,$(1),$(if $(tests-of-$(tool)), | binary(clients) & test(/^(conformance::|compat::)?($(tests-of-$(tool)))/)))
tests-of-node := typescript|express|hono|fastify|nest
tests-of-python := python|fastapi|django|flask|wsgi|gateway_v|operator
tests-of-go := go
tests-of-java := java|spring
tests-of-rust := rust|axum|gateway::
skipped-tests = $(call client-tests,$(MISSING_TOOLS))$(if $(filter python,$(MISSING_TOOLS)), | test(/::checkout_/))$(if $(filter node python go java,$(MISSING_TOOLS)), | test(/^languages::/))$(if $(filter grpcurl ruby-grpc,$(MISSING_TOOLS)), | test(generated_stubs))$(if $(filter plpgsql-check,$(MISSING_TOOLS)), | test(function_bodies))

.DEFAULT_GOAL := help
# One step at a time, because nextest owns the concurrency budget. Only `test-rest` runs some steps in parallel.
# $(call in-parallel,JOBS) is the command for that.
in-parallel = $(MAKE) --no-print-directory --jobs=$(1) IN_PARALLEL=1
ifdef IN_PARALLEL
# Cargo would find Make's job server in them.
unexport MAKEFLAGS MFLAGS
else
.NOTPARALLEL:
endif

list-targets = awk -F ':.* $(1) ' '/^[a-z0-9 -]+:.* $(1) / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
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

test-rest: ## Lint, types, the clients, the CLI, faults, timing and compatibility.
	@missing=$$($(needs) $(test-tools) rustfmt clippy cargo-deny shellcheck luacheck --optional $(optional-tools)) && \
		$(MAKE) --no-print-directory gate MISSING_TOOLS="$$missing"

test-affected: ##! Only the lint and tests for the files that differ from BASE.
	@scripts/test-affected.sh $(BASE)

unit: test-needs all-clients other-needs ##! Run the tests of any tier whose names contain TEST.
	$(nextest) default $(if $(TEST),--ignore-default-filter --filterset 'default() | test(/\bstress_|^matrix::|::cluster$$/)' $(TEST))

selected-tests: test-needs
	PROPTEST_CASES=64 $(nextest) default --filterset '$(call client-tests,$(TOOLCHAINS)) | $(FILTER)'

gate:
	@scripts/dependency-cache.sh restore
	+$(call in-parallel,2) test-binaries lint deny all-clients
	@scripts/dependency-cache.sh save
	scripts/check-tiers.sh '$(service-tests)'
	PROPTEST_CASES=64 $(nextest) default --filterset 'not ($(service-tests) | $(skipped-tests))'
	+$(call in-parallel,3) $(call with,java,java-tests) $(call with,go,go-tests) other-tests variant-tests
	$(nextest) http --filterset 'test(realtime_)'
	@$(foreach tool,$(MISSING_TOOLS),echo 'SKIPPED without $(tool): $(skipped-without-$(tool))';)

# Parts of `test-rest`. Cargo runs one command at a time.
test-binaries: clippy
	cargo test $(workspace) --no-run

other-tests:
	cargo test $(workspace) --doc
	$(call with,python,$(pytest) --quiet tests/system/deploy/test_context.py tests/system/scripts)

variant-tests: other-tests
	$(call with,valkey,PATH="$(TOOLS_DIR)/valkey/server:$$PATH" $(nextest) smoke)
	$(nextest) http --filterset 'not test(realtime_)'

java-tests:
	$(on-debug-binary) $(mvn) test

go-tests: $(call with,node,history-tests)
	$(test-go-client)

history-tests:
	$(on-debug-binary) $(go) test -count 1 -short . ./history

test-needs:
	@$(needs) $(test-tools)

other-needs:
	@$(needs) grpcurl ruby-grpc plpgsql-check

clients: $(call with,node,typescript-client) $(call with,python,python-client) ## Set up the TypeScript and Python clients.

all-clients: clients $(call with,java,java-lint) $(call with,go,go-client) ## Also build the conformance programs of the Go and Java clients.

typescript-client:
	@$(needs) node
	@scripts/typescript-needs.sh
	cd clients/typescript && npm run --silent build

python-client:
	@$(needs) python
	@scripts/python-needs.sh

go-client:
	@$(needs) go
	CGO_ENABLED=0 go -C clients/go build -o $(CURDIR)/target/go/ ./internal/conformance ./internal/effects/checkout

go-stubs: typescript-client
	@$(needs) go
	cd tests/robustness && CGO_ENABLED=0 $(CURDIR)/$(buf) generate
	cd examples/generated-stubs && CGO_ENABLED=0 $(CURDIR)/$(buf) generate --template $(CURDIR)/tests/robustness/buf.gen.yaml

generate: ##! Regenerate the clients' stubs, the root package.json, the reference pages and the OpenAPI description.
	@$(needs) build node python go
	@scripts/typescript-needs.sh
	@scripts/generate-clients.sh typescript
	@scripts/python-needs.sh
	@scripts/generate-clients.sh python
	@CGO_ENABLED=0 scripts/generate-clients.sh go
	@scripts/generate-clients.sh rust
	@scripts/ledger_schema.py
	CLAIMLOCK_GENERATE=1 cargo test $(workspace) --lib -- cli::reference connect::openapi rpc::reference

clean: ## Remove the build output.
	cargo clean

include mk/docs.mk mk/lint.mk mk/test-full.mk mk/compat.mk mk/bench.mk mk/release.mk

# Only the targets under target/ are files.
.PHONY: $(shell sed -nE 's/^([a-z0-9 -]+):( .*)?$$/\1/p' $(MAKEFILE_LIST))
