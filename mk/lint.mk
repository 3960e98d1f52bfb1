# Format, lint and type checks.

lint: fmt layers rules $(call with,node,proto-lint) client-lint $(call with,go node,go-lint) $(call with,java,java-lint) clippy script-lint ## Every format, lint and type check.
	$(call with,python,scripts/version.py --check)

script-lint:
	scripts/lint.sh
	sha256sum --check --quiet tests/compat/SHA256SUMS

fmt: ## Check Rust formatting; `cargo fmt` fixes it.
	@$(needs) build rustfmt
	cargo fmt --all --check

layers: ## Check the dependencies between modules.
	@$(call with,python,$(needs) python && scripts/check_layers.py)

rules: target/checked/rules ## Check and test the alert rules and the dashboard's overview.

# A file in target/checked records that a slow check has passed, so that it runs again only after a change.
target/checked/rules: mk/commands.mk mk/lint.mk $(wildcard deploy/observability/*)
	@$(needs) promtool jq
	promtool check rules deploy/observability/alerts.yaml
	@mkdir -p $(@D)
	jq --from-file deploy/observability/dashboard_test.jq deploy/observability/dashboard.json > $(@D)/overview.json
	promtool test rules deploy/observability/alerts_test.yaml deploy/observability/dashboard_test.yaml
	@touch $@

proto-lint: typescript-client ## Lint the wire contract and compare it with the latest release's.
	$(buf) lint proto
	scripts/generate-clients.sh rust --check
	$(buf) breaking proto --against tests/compat/contract.binpb.gz

client-lint: $(call with,node,typescript-lint) $(call with,python,python-lint) ## Lint the TypeScript, JavaScript and Python code, and check the clients' stubs.

typescript-lint: typescript-client
	scripts/generate-clients.sh typescript --check
	scripts/examples-needs.sh
	scripts/lint.sh javascript

python-lint: python-client
	scripts/generate-clients.sh python --check
	scripts/lint.sh python

go-lint: go-stubs ## Lint the Go code, and check the Go client's stubs.
	CGO_ENABLED=0 scripts/generate-clients.sh go --check
	scripts/lint.sh go

java-lint: target/checked/java ## Check the Java code's format, and build it with Error Prone; `mvn spotless:apply` formats it.

# Directories are prerequisites too, so that removing a source file or Maven's output also counts as a change.
target/checked/java: mk/commands.mk mk/lint.mk $(shell find clients/java benches/compare/java proto -name target -prune -o -print)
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
