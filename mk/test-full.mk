# `make test-full`, its parts, and the fuzzers.

# The Cargo profile for `make test-full` and its parts. PROFILE=dev reuses the build of `make test`.
PROFILE ?= release-test
# For `make fuzz`: one of fuzz/targets, and how long each runs.
FUZZER ?=
SECONDS ?= 60
# For `make test-robustness`: redis-7, redis-8 or valkey, and the seed of an earlier run.
STORE ?= redis-8
SEED ?=

full := --cargo-profile $(PROFILE)
full-dir := $(CURDIR)/target/$(PROFILE:dev=debug)
pytest-on-binary := CI=true CLAIMLOCK_BIN=$(full-dir)/claimlock $(pytest)
stores := test-redis-7 test-redis-8 test-valkey

test-full: ## Everything that `test-ci` leaves out. Continues after a failed part, and ends with a table of results.
	@scripts/test-full.sh $(commit) $(or $(PARTS),test-stress test-kills test-matrix test-go test-java test-newest test-examples test-install $(stores) test-cluster test-model test-robustness \
		test-http-clients test-console test-docs test-shop test-proxies test-images test-hosts test-helm test-nodes test-upgrade test-semver test-disk-full test-workspaces test-cargo doc)

full-binaries: test-needs
	cargo test $(workspace) --profile $(PROFILE) --no-run

test-go: test-needs ## The Go client's own tests, and its Stripe recipe. GOTOOLCHAIN selects another Go release.
	@$(needs) go
	cargo test $(workspace) --no-run
	$(test-go-client)
	export CGO_ENABLED=0; staticcheck=$$($(go) tool -n staticcheck) && cd clients/go && $$staticcheck -tags stripe ./internal/effects/...
	$(on-debug-binary) CGO_ENABLED=0 go -C clients/go test -count 1 -tags stripe -run Stripe ./internal/effects

test-java: test-needs ## The Java client's own tests, on Spring Boot 3.5 and then 4.
	@$(needs) java
	cargo test $(workspace) --no-run
	$(on-debug-binary) $(mvn) --activate-profiles boot3 clean test
	$(on-debug-binary) $(mvn) clean test

test-stress: test-needs all-clients ## Floods, storms and long histories.
	$(nextest) stress $(full)

test-kills: full-binaries all-clients ## Kill the checkout services of all languages 1,000 times, or KILLS times, and count their effects.
	RUST_CHECKOUT=$(full-dir)/claimlock-rust-checkout $(pytest-on-binary) tests/system/effects/test_kills.py

test-matrix: test-needs all-clients other-needs ## The conformance cases, checkout suites and examples that are too slow for `test-ci`.
	$(nextest) matrix $(full)

test-examples: full-binaries clients ## Run the examples and check their results.
	@$(needs) php
	CLAIMLOCK_BIN=$(full-dir)/claimlock scripts/check-examples.sh

test-install: test-install-clients test-install-rust ## Install every package in dist/ outside the checkout and make a first claim.

test-install-clients: test-needs python-client dist ## The archive, the chart, and the Debian, npm, Python, Go and Maven packages.
	@$(needs) go fakeroot
	CI=true $(pytest) tests/system/install --ignore tests/system/install/test_rust.py -k '$(TEST)'

test-install-rust: python-client dist ## The client's crate, and the server from git.
	@$(needs) redis-server
	CARGO_TARGET_DIR=$(CURDIR)/target/install $(pytest) tests/system/install/test_rust.py -k '$(TEST)'

test-http-clients: full-binaries clients ## Call the HTTP API from curl, PHP, Connect's client and Chromium.
	@$(needs) php chromium
	$(pytest-on-binary) tests/system/http_clients -k '$(TEST)'

test-console: browser-needs ## Use the web console in Chromium.
	$(pytest-on-binary) tests/system/console

screenshot: browser-needs ## Take docs/images/console.png.
	CLAIMLOCK_BIN=$(full-dir)/claimlock PYTHONPATH=tests/system:tests/system/effects:clients/python/tests/shared \
		clients/python/.venv/bin/python tests/system/console/test_console.py

test-shop: browser-needs ## Kill the example shop at every statement and 500 times at random, and use it in Chromium.
	SHOP_KILLS=500 EVERY_FOLLOW_UP=1 $(pytest-on-binary) tests/system/shop --capture=tee-sys -k '$(TEST)'

test-docs: docs-build playwright typescript-client ## Check the documentation site's types and link checks, and use it in Chromium.
	clients/typescript/node_modules/.bin/tsc --project site/tsconfig.check.json
	$(pytest) tests/system/site -k '$(TEST)'

browser-needs: full-binaries clients playwright

playwright: python-client
	@$(needs) chromium
	clients/python/.venv/bin/python -m pip install --quiet playwright==1.66.1

test-proxies: full-binaries clients ## Restart replicas under load behind nginx, HAProxy and Traefik.
	@$(needs) nginx haproxy traefik
	$(pytest-on-binary) tests/system/proxies -k '$(TEST)'

test-images: full-binaries clients ## Build and run both images, which needs root; check the Compose file and systemd unit.
	@$(needs) docker-compose systemd-analyze
	$(pytest-on-binary) tests/system/deploy/test_compose.py tests/system/deploy/test_systemd.py
	@if [ "$$(id -u)" = 0 ]; then \
		$(needs) buildah && $(pytest-on-binary) tests/system/deploy/test_images.py; \
	else echo 'SKIPPED tests/system/deploy/test_images.py: buildah and debootstrap need root'; fi

test-hosts: clients dist ## Run install.sh against Debian hosts with systemd, SSH and apt, in private namespaces. Needs root.
	@$(needs) redis-server postgresql ip ssh openssl
	tests/system/hosts/hosts.sh $(pytest) tests/system/hosts -k '$(TEST)'

test-helm: full-binaries clients ## Install the chart on a Kubernetes API server, and run the binary as its pods describe.
	@$(needs) etcd kubernetes
	PATH="$(TOOLS_DIR)/kubernetes/bin:$$PATH" $(pytest-on-binary) -rs tests/system/deploy/test_helm.py tests/system/deploy/test_container.py -k '$(TEST)'

test-nodes: ## Run the chart, the stub examples and the client libraries through faults on two Kubernetes nodes. Needs root and cgroup v1.
	@if reason=$$(tests/system/nodes/cluster.sh --check); then \
		$(MAKE) --no-print-directory nodes-suite; \
	else echo "SKIPPED tests/system/nodes: $$reason"; fi

nodes-suite: export CLAIMLOCK_BIN := $(full-dir)/claimlock
nodes-suite: full-binaries all-clients
	@$(needs) nodes buildah ip ruby-grpc
	PYTHONPATH=tests/system:clients/python/tests/shared clients/python/.venv/bin/python tests/system/nodes/prepare.py target/nodes
	tests/system/nodes/cluster.sh target/nodes $(pytest) tests/system/nodes -k '$(TEST)'

test-redis-7 test-redis-8 test-valkey: test-%: test-needs ## The server's tests on Redis 7.0, Redis 8 or Valkey.
	@$(needs) $*
	PATH="$(TOOLS_DIR)/$*/server:$$PATH" $(nextest) store $(full) $(TEST)

test-cluster: test-needs ## The server's behaviour tests on Redis Cluster.
	$(nextest) cluster $(full)

test-model: ## Model-check the lock quorum, and replay the model against its scripts.
	@$(needs) build redis-server faketime cargo-nextest spin
	tests/spin/search.sh
	$(nextest) ignored-model $(full)

test-robustness: full-binaries go-stubs target/released/01565665/claimlock target/released/8f129467/claimlock ## Check histories under faults on every topology, and print the results.
	@$(needs) $(STORE)
	npm ci --prefix tests/robustness/redlock --ignore-scripts --no-audit --no-fund
	PATH="$(TOOLS_DIR)/$(STORE)/server:$$PATH" CLAIMLOCK_BIN=$(full-dir)/claimlock \
		CLAIMLOCK_0_4_0_BIN=$(CURDIR)/target/released/01565665/claimlock \
		CLAIMLOCK_0_7_0_BIN=$(CURDIR)/target/released/8f129467/claimlock \
		$(go) test -timeout 80m -parallel $(or $(JOBS),4) -run '$(TEST)' $(if $(SEED),-seed $(SEED))

test-newest: test-needs all-clients ## Run the adapters' tests on each framework's newest release.
	cargo test $(workspace) --no-run
	status=0; for script in tests/newest/$(TEST)*.sh; do $(on-debug-binary) $$script || status=1; done; exit $$status

test-workspaces: fuzz-lock ## Check that the fuzzers, which are a separate Cargo workspace, compile.
	@$(needs) build c++
	RUSTFLAGS='--cfg fuzzing' cargo check --manifest-path fuzz/Cargo.toml

test-cargo: ## Plain `cargo test`, which builds without the `faults` feature.
	@$(needs) $(service-tools)
	cargo test --locked

test-disk-full: test-needs ## Fill the embedded store's disk. Needs permission to mount.
	@if unshare --mount mount -t tmpfs probe /mnt; then \
		unshare --mount $(nextest) ignored-disk-full $(full); \
	else echo 'SKIPPED test-disk-full: this user cannot mount a tmpfs'; fi

doc: clients ## Build the API documentation in every language; warnings are errors.
	@$(needs) build
	RUSTDOCFLAGS='-D warnings' cargo doc $(workspace) --no-deps --document-private-items
	cd clients/typescript && npm run --silent doc
	clients/python/.venv/bin/python -W error::UserWarning -m pdoc --template-directory clients/python/pdoc --output-directory target/doc/python claimlock \
		claimlock.testing claimlock.asgi claimlock.fastapi claimlock.django claimlock.wsgi claimlock.flask \
		claimlock.celery claimlock.http.options '!claimlock.v1'

# The fuzzers must test the versions of the dependencies that the server ships with. Cargo adds libFuzzer to this copy.
fuzz-lock:
	cp Cargo.lock fuzz/

fuzz: fuzz-lock ## Run each fuzzer for SECONDS; FUZZER selects one.
	@$(needs) build c++ cargo-fuzz
	scripts/fuzz.sh $(SECONDS) $(FUZZER)
