# `make test-rest`, the half of CI that follows `make test`, and how it skips the tests of a missing toolchain.

test-tools := $(service-tools) promtool prometheus cargo-nextest
# If one of these cannot be installed, `test-rest` puts it in MISSING_TOOLS and skips what needs it.
optional-tools := node python go java valkey sqlfluff actionlint rubocop grpcurl ruby-grpc plpgsql-check
export MISSING_TOOLS :=
skipped-without-node := the TypeScript client, the cross-language and history tests, and the proto and Go lint
skipped-without-python := the Python client, the cross-language and checkout tests, the gateway's fixtures, and the checks written in Python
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

# The nextest filter for the tests that `make test` runs.
service-tests := kind(lib) | (binary(it) $(foreach name,$(left-for-rest),- test($(name))))
# $(call client-tests,TOOLCHAINS) is a nextest filter for their tests in clients/conformance/tests/clients.rs.
client-tests = none()$(foreach tool,$(1),$(if $(tests-of-$(tool)), | binary(clients) & test(/^(conformance::|compat::)?($(tests-of-$(tool)))/)))
tests-of-node := typescript|express|hono|fastify|nest
tests-of-python := python|fastapi|django|flask|wsgi|gateway_v
tests-of-go := go
tests-of-java := java|spring
tests-of-rust := rust|axum|gateway::
skipped-tests = $(call client-tests,$(MISSING_TOOLS)) \
	$(if $(filter python,$(MISSING_TOOLS)),| test(/::checkout_/)) \
	$(if $(filter node python go java,$(MISSING_TOOLS)),| test(/^languages::/)) \
	$(if $(filter grpcurl ruby-grpc,$(MISSING_TOOLS)),| test(generated_stubs)) \
	$(if $(filter plpgsql-check,$(MISSING_TOOLS)),| test(function_bodies))

test-rest: ## Lint, types, the clients, the CLI, faults, timing and compatibility.
	@missing=$$($(needs) $(test-tools) rustfmt clippy cargo-deny shellcheck luacheck --optional $(optional-tools)) && \
		$(MAKE) --no-print-directory gate MISSING_TOOLS="$$missing"

selected-tests: test-needs
	PROPTEST_CASES=64 $(nextest) default --ignore-default-filter \
		--filterset '(default() | test(/^matrix::/)) & ($(call client-tests,$(TOOLCHAINS)) | $(FILTER))'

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
