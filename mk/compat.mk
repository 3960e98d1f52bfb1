# Builds of the releases, and the parts of `make test-full` that compare this version with the latest one.

# The latest release. docs/internals/stored-formats.md says what to do after the next one.
RELEASE := 8f129467
released := $(CURDIR)/target/released/$(RELEASE)
released-programs := $(addprefix target/released/$(RELEASE)/,claimlock clients-built claimlock-rust-checkout)
with-released-checkouts := CHECKOUT_ROOT=$(released)/source RUST_CHECKOUT=$(released)/claimlock-rust-checkout

test-upgrade: full-binaries python-client $(released-programs) ## Run the latest release beside this version, and roll back to it.
	RELEASED=$(released) $(nextest) ignored-upgrade $(full)
	$(with-released-checkouts) $(pytest-on-binary) tests/system/effects/test_rolling_deployment.py

test-semver: target/released/$(RELEASE)/source ## Check that the Rust client keeps the public API of the latest release, except for its listed breaks.
	@$(needs) build cargo-semver-checks
	scripts/check-semver.sh $<

# Redis 7.0 writes the oldest DUMP format, which every supported server can restore.
compat-fixtures: test-needs clients $(released-programs) ## Record the latest release's fixtures with its binary and clients.
	@$(needs) redis-7 go java
	PATH="$(TOOLS_DIR)/redis-7/server:$$PATH" RELEASED=$(released) $(nextest) ignored-record
	RECORD=1 CLAIMLOCK_BIN=$(released)/claimlock $(with-released-checkouts) $(pytest) tests/system/effects/test_released_rows.py -k test_record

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
	CGO_ENABLED=0 go -C $(@D)/source/clients/go build -o ../../target/go/ ./internal/effects/checkout
	touch $@
