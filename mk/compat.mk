# Builds of the releases, and the parts of `make test-full` that compare this version with them.

# The released commits that later versions stay compatible with. Select one with: make test-upgrade RELEASES=cdc01e61
RELEASES := 00f1899 8162bfa fe242b28 01565665 7cf57a88 cdc01e61
released := $(RELEASES:%=target/released/%/claimlock)
latest-source := target/released/cdc01e61/source
# The first release has no client fixtures.
released-clients := $(patsubst %,target/released/%/clients-built,$(filter-out 00f1899,$(RELEASES)))
# The releases that have the checkout services of tests/system/effects.
step-releases := $(filter-out 00f1899 8162bfa fe242b28,$(RELEASES))
released-checkouts := $(foreach file,clients-built claimlock-rust-checkout,$(step-releases:%=target/released/%/$(file)))
# The releases whose tests get the application schema from a binary.
schema-binaries := $(patsubst %,target/released/%/claimlock,$(filter-out 01565665 7cf57a88,$(step-releases)))

test-upgrade: test-upgrade-servers test-upgrade-clients ## Check this version against each release.

test-upgrade-servers: test-needs $(released) ## Run each released binary and this one on the same data.
	RELEASES='$(RELEASES)' $(nextest) ignored-upgrade $(full)

test-upgrade-clients: test-needs all-clients $(RELEASES:%=target/released/%/source) $(released-checkouts) $(schema-binaries) ## Run each release's client tests against these clients, and its clients against this schema.
	cargo test $(workspace) --no-run
	for release in $(RELEASES); do for script in tests/compat/clients/$(TEST)*.sh; do \
		$(on-debug-binary) $$script $(CURDIR)/target/released/$$release/source || exit; done; done

test-semver: $(latest-source) ## Check that the Rust crates keep the public API of the latest release.
	@$(needs) build cargo-semver-checks
	cargo semver-checks --release-type minor --baseline-root $(latest-source) --package claimlock --package claimlock-client

# Redis 7.0 writes the oldest DUMP format, which every supported server can restore.
compat-fixtures: test-needs clients $(released) $(released-clients) $(released-checkouts) ## Record the fixtures in tests/compat with the released binaries and clients.
	@$(needs) redis-7 go java
	PATH="$(TOOLS_DIR)/redis-7/server:$$PATH" RELEASES='$(RELEASES)' $(nextest) ignored-record
	for release in $(step-releases); do cd $(CURDIR)/target/released/$$release && RECORD=$$release CHECKOUT_ROOT=$$PWD/source CLAIMLOCK_BIN=$$PWD/claimlock \
		RUST_CHECKOUT=$$PWD/claimlock-rust-checkout $(CURDIR)/$(pytest) $(CURDIR)/tests/system/effects/test_released_rows.py -k test_record || exit; done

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
