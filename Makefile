# `make help` lists the targets. Each installs the tools that it needs, or names what is missing.

DOCKER ?= docker
# The repository that `make docker` tags, and that the chart in dist/ uses.
IMAGE ?= claimlock
# Passed to `claimlock serve`, as in: make run ARGS='--grpc-addr 127.0.0.1:7430 --http-addr 127.0.0.1:7431 --data-dir /var/tmp/claimlock-2'
ARGS ?=
# Part of a test name, as in: make unit TEST=transitions::
TEST ?=
# For `make test-affected`: the branch or commit to compare with. The default is origin/main, or else main.
BASE ?=
# The Cargo profile for `make test-full` and its parts. PROFILE=dev reuses the build of `make test`.
PROFILE ?= release-test
# Selects parts of `make test-full` or `make publish`, as in: make test-full PARTS='test-helm doc'
PARTS ?=
# For `make fuzz`: one of fuzz/targets, and how long each runs.
FUZZER ?=
SECONDS ?= 60
# For `make test-robustness`: redis-7, redis-8 or valkey, and the seed of an earlier run.
STORE ?= redis-8
SEED ?=
# For `make bench-NAME`: another claimlock binary to compare with.
BASELINE_BIN ?=

# The released commits that later versions stay compatible with. Select one with: make test-upgrade RELEASES=01565665
RELEASES := 00f1899 8162bfa fe242b28 01565665
released := $(RELEASES:%=target/released/%/claimlock)
latest-source := target/released/01565665/source
# The first release has no client fixtures.
released-clients := $(patsubst %,target/released/%/clients-built,$(filter-out 00f1899,$(RELEASES)))
# The releases that have the checkout services of tests/system/effects.
step-releases := $(filter-out 00f1899 8162bfa fe242b28,$(RELEASES))
released-checkouts := $(foreach file,clients-built claimlock-rust-checkout,$(step-releases:%=target/released/%/$(file)))

version := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
commit = $(or $(CLAIMLOCK_COMMIT),$(shell git describe --always --abbrev=12 --exclude '*' --dirty 2>/dev/null),unknown)
needs := scripts/install-needs.sh
workspace := --locked --workspace --all-features
nextest := scripts/nextest.sh
full := --cargo-profile $(PROFILE)
buf := clients/typescript/node_modules/.bin/buf
pytest := clients/python/.venv/bin/python -m pytest
pytest-on-binary := CI=true CLAIMLOCK_BIN=$(CURDIR)/target/$(PROFILE:dev=debug)/claimlock $(pytest)
python-tests := $(addprefix ../../,$(wildcard tests/system/effects benches/checkout benches/distant benches/once examples/exactly-once tests/system/scripts tests/system/install tests/system/console benches/uncertain tests/system/http_clients tests/system/proxies tests/system/deploy benches/compare/python benches/gateway benches/record-layout examples/reconcile examples/election scripts))
go := CGO_ENABLED=0 go -C tests/robustness
go-modules := tests/robustness clients/go benches/compare/go
# Maven's runs are too short to benefit from the optimising compiler.
mvn := MAVEN_OPTS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC' mvn --batch-mode --quiet --file clients/java
on-debug-binary := CLAIMLOCK_BIN=$(CURDIR)/target/debug/claimlock
test-go-client := $(on-debug-binary) CGO_ENABLED=1 CC=cc go -C clients/go test -race -count 1 work
quick-build := --release --locked --config .config/quick-build.toml
stores := test-redis-7 test-redis-8 test-valkey
# Where install-needs.sh puts the tools that do not come from apt-get.
export TOOLS_DIR ?= $(HOME)/.local/share/claimlock-tools
export PATH := $(TOOLS_DIR)/node/bin:$(TOOLS_DIR)/go/bin:$(PATH):$(HOME)/.cargo/bin

test-tools := build redis-server postgresql pgbouncer faketime promtool prometheus openssl curl ps cargo-nextest
# If one of these cannot be installed, `test` puts it in MISSING_TOOLS and skips what needs it.
optional-tools := node python go java valkey sqlfluff actionlint
export MISSING_TOOLS :=
skipped-without-node := the TypeScript client, the cross-language and history tests, and the proto and Go lint
skipped-without-python := the Python client, the cross-language and checkout tests, the released gateway and CLI programs, and the checks written in Python
skipped-without-go := the Go client, the cross-language and history tests, and the Go lint
skipped-without-java := the Java client and the cross-language tests
skipped-without-valkey := the smoke tests on Valkey
skipped-without-sqlfluff := the SQL lint
skipped-without-actionlint := the workflow lint
# $(call with,TOOLS,TEXT) is TEXT, unless one of the tools is missing.
with = $(if $(filter $(1),$(MISSING_TOOLS)),,$(2))
# $(call client-tests,TOOLCHAINS) is a nextest filter for their tests in clients/conformance/tests/clients.rs.
client-tests = none()$(foreach tool,$(1),$(if $(tests-of-$(tool)), | binary(clients) & test(/^(conformance::|compat::)?($(tests-of-$(tool)))/)))
tests-of-node := typescript|express|hono|fastify|nest
tests-of-python := python|fastapi|django|flask|wsgi|gateway_v|operator
tests-of-go := go
tests-of-java := java|spring
tests-of-rust := rust|axum|gateway::
skipped-tests = $(call client-tests,$(MISSING_TOOLS))$(if $(filter python,$(MISSING_TOOLS)), | test(/::checkout_/))$(if $(filter node python go java,$(MISSING_TOOLS)), | test(/^languages::/))

.DEFAULT_GOAL := help
# One step at a time, because nextest owns the concurrency budget. Only `test` runs some steps in pairs.
in-pairs = $(MAKE) --no-print-directory --jobs=2 IN_PAIRS=1
ifdef IN_PAIRS
# Cargo would find Make's job server in it.
unexport MAKEFLAGS
else
.NOTPARALLEL:
endif
.PHONY: help run crash-demo check test test-full unit test-stress test-kills test-matrix test-examples $(stores) test-upgrade test-disk-full \
	test-install test-install-clients test-install-rust test-http-clients test-proxies test-images test-helm test-cluster test-robustness \
	test-upgrade-servers test-upgrade-clients test-newest test-console console-needs screenshot run-cluster bench go-stubs go-lint java-lint all-clients test-go test-java \
	gate test-affected selected-tests typescript-client python-client go-client typescript-lint python-lint script-lint history-tests \
	test-binaries java-tests go-tests other-tests test-semver test-model test-workspaces compat-fixtures test-needs clients lint fmt layers rules proto-lint client-lint deny clippy doc fuzz generate version dist publish docker clean

list-targets = awk -F ':.* $(1) ' '/^[a-z0-9 -]+:.* $(1) / { printf "  %-20s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))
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

run-cluster: ## Serve twice on a local Redis Cluster with replicas, to try a failover.
	@$(needs) build redis-server go
	cargo build --release --locked
	$(go) build -o $(CURDIR)/target/lab/ ./cmd/$@
	@exec env CLAIMLOCK_BIN=$(CURDIR)/target/release/claimlock target/lab/$@

bench: ## List the benchmarks. `make bench-NAME` runs one, and takes ARGS, CLAIMLOCK_BIN and BASELINE_BIN.
	@benches/run.sh

bench-%:
	@exec benches/run.sh $* $(ARGS)

check: lint ## Format, lint, types and unit tests.
	@$(needs) cargo-nextest
	$(nextest) check

test: ##! Everything that CI runs: lint, the server, the clients and compatibility.
	@missing=$$($(needs) $(test-tools) rustfmt clippy cargo-deny shellcheck luacheck --optional $(optional-tools)) && \
		$(MAKE) --no-print-directory gate MISSING_TOOLS="$$missing"

test-affected: ##! Only the lint and tests for the files that differ from BASE.
	@scripts/test-affected.sh $(BASE)

selected-tests: test-needs
	PROPTEST_CASES=64 $(nextest) default --filterset '$(call client-tests,$(TOOLCHAINS)) | $(FILTER)'

gate:
	@scripts/dependency-cache.sh restore
	+$(in-pairs) test-binaries lint deny all-clients
	@scripts/dependency-cache.sh save
	scripts/check-tiers.sh
	PROPTEST_CASES=64 $(nextest) default --filterset 'not ($(skipped-tests))'
	$(call with,valkey,PATH="$(TOOLS_DIR)/valkey/server:$$PATH" $(nextest) smoke)
	$(nextest) http
	+$(in-pairs) $(call with,go,go-tests) $(call with,java,java-tests) other-tests
	@$(foreach tool,$(MISSING_TOOLS),echo 'SKIPPED without $(tool): $(skipped-without-$(tool))';)

# Parts of `test`. Cargo runs one command at a time.
test-binaries: clippy
	cargo test $(workspace) --no-run

other-tests:
	cargo test $(workspace) --doc
	$(call with,python,$(pytest) --quiet tests/system/deploy/test_context.py tests/system/scripts)

java-tests:
	$(on-debug-binary) $(mvn) test

go-tests: $(call with,node,history-tests)
	$(test-go-client)

history-tests:
	$(on-debug-binary) $(go) test -count 1 -short . ./history

test-go: test-needs ## The Go client's own tests, and its Stripe recipe. GOTOOLCHAIN selects another Go release.
	@$(needs) go
	cargo test $(workspace) --no-run
	$(test-go-client)
	export CGO_ENABLED=0; staticcheck=$$($(go) tool -n staticcheck) && cd clients/go && $$staticcheck -tags stripe ./internal/effects/...
	$(on-debug-binary) CGO_ENABLED=0 go -C clients/go test -count 1 -tags stripe -run Stripe ./internal/effects

test-java: test-needs ## The Java client's own tests, on Spring Boot 4 and then 3.5.
	@$(needs) java
	cargo test $(workspace) --no-run
	$(on-debug-binary) $(mvn) --activate-profiles boot4 clean test
	$(on-debug-binary) $(mvn) clean test

test-full: ## Everything that `test` leaves out. Continues after a failed part, and ends with a table of results.
	@scripts/test-full.sh $(commit) $(or $(PARTS),test-stress test-kills test-matrix test-go test-java test-newest test-examples test-install $(stores) test-cluster test-model test-robustness \
		test-http-clients test-console test-proxies test-images test-helm test-upgrade test-semver test-disk-full test-workspaces doc)

unit: test-needs all-clients ##! Run the tests of any tier whose names contain TEST.
	$(nextest) default $(if $(TEST),--ignore-default-filter $(TEST))

test-stress: test-needs all-clients ## Floods, storms and long histories.
	$(nextest) stress $(full)

test-kills: test-needs all-clients ## Kill the checkout services of all languages 1,000 times, or KILLS times, and count their effects.
	cargo test $(workspace) --profile $(PROFILE) --no-run
	RUST_CHECKOUT=target/$(PROFILE:dev=debug)/claimlock-rust-checkout $(pytest-on-binary) tests/system/effects/test_kills.py

test-matrix: test-needs all-clients ## The remaining conformance cases for every client variant.
	$(nextest) matrix $(full)

test-examples: test-needs clients ## Run the examples and check their results.
	@$(needs) c++ php
	cargo test $(workspace) --profile $(PROFILE) --no-run
	CLAIMLOCK_BIN=$(CURDIR)/target/$(PROFILE:dev=debug)/claimlock scripts/check-examples.sh

test-install: test-install-clients test-install-rust ## Install every package in dist/ outside the checkout and make a first claim.

test-install-clients: test-needs dist ## The archive, the chart, and the Debian, npm, Python, Go and Maven packages.
	@$(needs) go fakeroot
	CI=true $(pytest) tests/system/install --ignore tests/system/install/test_rust.py -k '$(TEST)'

test-install-rust: dist ## The crates.
	@$(needs) redis-server
	CARGO_TARGET_DIR=$(CURDIR)/target/install $(pytest) tests/system/install/test_rust.py -k '$(TEST)'

test-http-clients: test-needs clients ## Call the HTTP API from curl, PHP, Connect's client and Chromium.
	@$(needs) php chromium
	cargo test $(workspace) --profile $(PROFILE) --no-run
	$(pytest-on-binary) tests/system/http_clients -k '$(TEST)'

test-console: console-needs ## Use the web console in Chromium.
	$(pytest-on-binary) tests/system/console

screenshot: console-needs ## Take docs/images/console.png.
	CLAIMLOCK_BIN=$(CURDIR)/target/$(PROFILE:dev=debug)/claimlock PYTHONPATH=tests/system/effects clients/python/.venv/bin/python tests/system/console/test_console.py

console-needs: test-needs clients
	@$(needs) chromium
	clients/python/.venv/bin/python -m pip install --quiet playwright==1.66.1
	cargo test $(workspace) --profile $(PROFILE) --no-run

test-proxies: test-needs clients ## Restart replicas under load behind nginx, HAProxy and Traefik.
	@$(needs) nginx haproxy traefik
	cargo test $(workspace) --profile $(PROFILE) --no-run
	$(pytest-on-binary) tests/system/proxies -k '$(TEST)'

test-images: test-needs clients ## Build and run both images, which needs root; check the Compose file and systemd unit.
	@$(needs) docker-compose systemd-analyze
	cargo test $(workspace) --profile $(PROFILE) --no-run
	$(pytest-on-binary) tests/system/deploy/test_compose.py tests/system/deploy/test_systemd.py
	@if [ "$$(id -u)" = 0 ]; then \
		$(needs) buildah && $(pytest-on-binary) tests/system/deploy/test_images.py; \
	else echo 'SKIPPED tests/system/deploy/test_images.py: buildah and debootstrap need root'; fi

test-helm: test-needs clients ## Install the chart on a Kubernetes API server, and run the binary as its pods describe.
	@$(needs) etcd kubernetes
	cargo test $(workspace) --profile $(PROFILE) --no-run
	PATH="$(TOOLS_DIR)/kubernetes/bin:$$PATH" $(pytest-on-binary) tests/system/deploy/test_helm.py -k '$(TEST)'

test-redis-7 test-redis-8 test-valkey: test-%: test-needs ## The server's tests on Redis 7.0, Redis 8 or Valkey.
	@$(needs) $*
	PATH="$(TOOLS_DIR)/$*/server:$$PATH" $(nextest) store $(full) $(TEST)

test-cluster: test-needs ## The server's behaviour tests on Redis Cluster.
	$(nextest) cluster $(full)

test-model: ## Model-check the lock quorum, and replay the model against its scripts.
	@$(needs) build redis-server faketime cargo-nextest spin
	tests/spin/search.sh
	$(nextest) ignored-model $(full)

test-robustness: go-stubs target/released/01565665/claimlock ## Check histories under faults on every topology, and print the results.
	@$(needs) build postgresql faketime $(STORE)
	npm ci --prefix tests/robustness/redlock --ignore-scripts --no-audit --no-fund
	cargo test $(workspace) --profile $(PROFILE) --no-run
	PATH="$(TOOLS_DIR)/$(STORE)/server:$$PATH" CLAIMLOCK_BIN=$(CURDIR)/target/$(PROFILE:dev=debug)/claimlock \
		CLAIMLOCK_0_4_0_BIN=$(CURDIR)/target/released/01565665/claimlock \
		$(go) test -timeout 55m -parallel $(or $(JOBS),4) -run '$(TEST)' $(if $(SEED),-seed $(SEED))

test-upgrade: test-upgrade-servers test-upgrade-clients ## Check this version against each release.

test-upgrade-servers: test-needs $(released) ## Run each released binary and this one on the same data.
	RELEASES='$(RELEASES)' $(nextest) ignored-upgrade $(full)

test-upgrade-clients: test-needs all-clients $(RELEASES:%=target/released/%/source) $(released-checkouts) ## Run each release's client tests against these clients, and its clients against this schema.
	cargo test $(workspace) --no-run
	for release in $(RELEASES); do for script in tests/compat/clients/$(TEST)*.sh; do \
		$(on-debug-binary) $$script $(CURDIR)/target/released/$$release/source || exit; done; done

test-newest: test-needs all-clients ## Run the adapters' tests on each framework's newest release.
	cargo test $(workspace) --no-run
	for script in tests/newest/$(TEST)*.sh; do $(on-debug-binary) $$script || exit; done

test-semver: $(latest-source) ## Check that the Rust crates keep the public API of the latest release.
	@$(needs) build cargo-semver-checks
	cargo semver-checks --release-type minor --baseline-root $(latest-source) --package claimlock --package claimlock-client

test-workspaces: ## Check that the fuzzers and benchmark baselines, which are separate Cargo workspaces, compile.
	@$(needs) build c++
	cargo check --locked --target-dir target --manifest-path benches/compare/rivals/Cargo.toml
	RUSTFLAGS='--cfg fuzzing' cargo check --locked --manifest-path fuzz/Cargo.toml

test-disk-full: test-needs ## Fill the embedded store's disk. Needs permission to mount.
	@if unshare --mount mount -t tmpfs probe /mnt; then \
		unshare --mount $(nextest) ignored-disk-full $(full); \
	else echo 'SKIPPED test-disk-full: this user cannot mount a tmpfs'; fi

# Redis 7.0 writes the oldest DUMP format, which every supported server can restore.
compat-fixtures: test-needs clients $(released) $(released-clients) $(released-checkouts) ## Record the fixtures in tests/compat with the released binaries and clients.
	@$(needs) redis-7 go java
	PATH="$(TOOLS_DIR)/redis-7/server:$$PATH" RELEASES='$(RELEASES)' $(nextest) ignored-record
	$(if $(filter 01565665,$(RELEASES)),cd target/released/01565665 && RECORD=1 CHECKOUT_ROOT=$$PWD/source CLAIMLOCK_BIN=$$PWD/claimlock \
		RUST_CHECKOUT=$$PWD/claimlock-rust-checkout $(CURDIR)/$(pytest) $(CURDIR)/tests/system/effects/test_released_rows.py -k test_record)

.PRECIOUS: target/released/%/source
target/released/%/source:
	mkdir -p $@.partial
	git archive $* | tar -x -C $@.partial
	mv $@.partial $@

target/released/%/claimlock: | target/released/%/source
	cd $(@D)/source && cargo build --release --locked --target-dir ../build
	mv $(@D)/build/release/claimlock $@
	rm -rf $(@D)/build

target/released/%/claimlock-rust-checkout: | target/released/%/source
	cd $(@D)/source && cargo build --locked --target-dir ../build --package claimlock-conformance --bin $(@F)
	mv $(@D)/build/debug/$(@F) $@
	rm -rf $(@D)/build

target/released/%/clients-built: | target/released/%/source
	@$(needs) node go java
	cd $(@D)/source/clients/typescript && npm ci --ignore-scripts --no-audit --no-fund && npm run --silent build
	cd $(@D)/source && $(mvn) -DskipTests package
	$(if $(filter $*,$(step-releases)),CGO_ENABLED=0 go -C $(@D)/source/clients/go build -o ../../target/go/ ./internal/effects/checkout)
	touch $@

test-needs:
	@$(needs) $(test-tools)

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

lint: fmt layers rules $(call with,node,proto-lint) client-lint $(call with,go node,go-lint) $(call with,java,java-lint) clippy script-lint ## Every format, lint and type check.
	$(call with,python,scripts/version.py --check)

script-lint:
	scripts/lint.sh
	sha256sum --check --quiet tests/compat/SHA256SUMS

fmt: ## Check Rust formatting; `cargo fmt` fixes it.
	@$(needs) build rustfmt
	cargo fmt --all --check

layers: ## Check the dependencies between modules.
	@scripts/check-layers.sh --self-test
	@scripts/check-layers.sh
	@$(call with,python,$(needs) python && scripts/check_cycles.py src clients/rust/src)

rules: target/checked/rules ## Check and test the alert rules.

# A file in target/checked records that a slow check has passed, so that it runs again only after a change.
target/checked/rules: Makefile $(wildcard deploy/observability/alerts*.yaml)
	@$(needs) promtool
	promtool check rules deploy/observability/alerts.yaml
	promtool test rules deploy/observability/alerts_test.yaml
	@mkdir -p $(@D) && touch $@

proto-lint: typescript-client ## Lint the wire contract and compare it with the released ones.
	$(buf) lint proto
	scripts/generate-clients.sh rust --check
	$(buf) breaking proto --against tests/compat/v1/contract.binpb
	$(buf) breaking proto --against tests/compat/v2/contract.binpb.gz
	$(buf) breaking proto --against tests/compat/v3/contract.binpb.gz
	$(buf) breaking proto --against tests/compat/v4/contract.binpb.gz

client-lint: $(call with,node,typescript-lint) $(call with,python,python-lint) ## Lint the TypeScript and Python clients, and check their stubs.

typescript-lint: typescript-client
	scripts/generate-clients.sh typescript --check
	cd clients/typescript && npm run --silent lint
	scripts/examples-needs.sh --no-build
	cd examples && ../clients/typescript/node_modules/.bin/biome check queue-bullmq
	clients/typescript/node_modules/.bin/tsc --project examples/queue-bullmq

python-lint: python-client
	scripts/generate-clients.sh python --check
	cd clients/python && .venv/bin/ruff check . $(python-tests) && .venv/bin/ruff format --check . $(python-tests) && .venv/bin/mypy
	clients/python/.venv/bin/mypy --strict --cache-dir target/mypy benches/distant benches/uncertain benches/gateway benches/record-layout examples/reconcile scripts
	clients/python/.venv/bin/mypy --strict --cache-dir target/mypy benches/once examples/election/candidate.py examples/exactly-once/worker.py
	clients/python/.venv/bin/mypy --strict --cache-dir target/mypy benches/checkout

go-lint: go-stubs ## Lint the Go code, and check the Go client's stubs.
	CGO_ENABLED=0 scripts/generate-clients.sh go --check
	gofmt -d $(go-modules)
	export CGO_ENABLED=0; staticcheck=$$($(go) tool -n staticcheck) && for module in $(go-modules); do \
		(cd $$module && go vet work && $$staticcheck work) || exit; done

java-lint: target/checked/java ## Check the Java code's format, and build it with Error Prone; `mvn spotless:apply` formats it.

# Directories are prerequisites too, so that removing a source file or Maven's output also counts as a change.
target/checked/java: Makefile $(shell find clients/java benches/compare/java proto -name target -prune -o -print)
	@$(needs) java
	$(mvn) --activate-profiles lint,bench -DskipTests clean package
	clients/java/conformance/run.sh Training
	@mkdir -p $(@D) && touch $@

clippy: ## Lint the Rust code.
	@$(needs) build clippy
	cargo clippy $(workspace) --all-targets -- -D warnings

deny: ## Check the dependencies: licences, bans, sources, advisories.
	@$(needs) cargo-deny
	scripts/check-dependencies.sh

doc: clients ## Build the API documentation in every language; warnings are errors.
	@$(needs) build
	RUSTDOCFLAGS='-D warnings' cargo doc $(workspace) --no-deps --document-private-items
	cd clients/typescript && npm run --silent doc
	clients/python/.venv/bin/python -W error::UserWarning -m pdoc --output-directory target/doc/python claimlock \
		claimlock.testing claimlock.asgi claimlock.fastapi claimlock.django claimlock.wsgi claimlock.flask \
		claimlock.celery claimlock.http.options '!claimlock.v1'

fuzz: ## Run each fuzzer for SECONDS; FUZZER selects one.
	@$(needs) build c++ cargo-fuzz
	scripts/fuzz.sh $(SECONDS) $(FUZZER)

generate: ##! Regenerate the clients' stubs, the root package.json, the reference pages and the OpenAPI description.
	@$(needs) build node python go
	@scripts/typescript-needs.sh
	@scripts/generate-clients.sh typescript
	@scripts/python-needs.sh
	@scripts/generate-clients.sh python
	@CGO_ENABLED=0 scripts/generate-clients.sh go
	@scripts/generate-clients.sh rust
	CLAIMLOCK_GENERATE=1 cargo test $(workspace) --lib -- cli::reference connect::openapi rpc::reference

version: ## Copy the version in Cargo.toml to the clients, the chart and the lock files.
	@$(needs) python
	scripts/version.py

dist: ## Build the files of a release in dist/.
	@$(needs) build dpkg-dev helm node python java
	@scripts/python-needs.sh
	scripts/version.py --check
	CLAIMLOCK_COMMIT=$(commit) cargo build --release --locked --bin claimlock --target-dir target
	scripts/dist.sh target/release/claimlock $(version) $(commit) $(IMAGE)

publish: ## Upload dist/ and the images from a tagged commit; see "Release" in CONTRIBUTING.md.
	@$(needs) build curl gh gpg helm node twine
	scripts/publish.sh $(version) $(commit) $(IMAGE) $(PARTS)

# Later builds move every tag except the one with the commit, so roll back to that one.
docker-build = $(DOCKER) build --build-arg CLAIMLOCK_VERSION=$(version) --build-arg CLAIMLOCK_COMMIT=$(commit)
docker: ## Build both images: claimlock:slim, and claimlock:latest with an embedded Valkey.
	$(docker-build) --target slim $(addprefix --tag $(IMAGE):,slim $(version)-slim $(version)-$(commit)-slim) .
	$(docker-build) --target embedded $(addprefix --tag $(IMAGE):,latest $(version) $(version)-$(commit)) .

clean: ## Remove the build output.
	cargo clean
