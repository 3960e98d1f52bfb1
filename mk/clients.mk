# Sets up and builds the client libraries for the tests.

clients: $(call with,node,typescript-client) $(call with,python,python-client) ## Set up the TypeScript and Python clients.

# The Python extension comes last, because it waits for any other Cargo build.
all-clients: $(call with,java,java-lint) $(call with,go,go-client) clients ## Also build the conformance programs of the Go and Java clients.

typescript-client:
	@$(needs) node
	@scripts/typescript-needs.sh
	cd clients/typescript && npm run --silent build

python-extension := clients/python/src/claimlock/_native.abi3.so
python-client: $(python-extension)
	@$(needs) build python
	@scripts/python-needs.sh

# Unoptimised. Listing the sources keeps a current build from waiting for Cargo's lock.
$(python-extension): Cargo.toml Cargo.lock $(shell find clients/python/Cargo.toml clients/python/native clients/rust -type f ! -name '*.md')
	@$(needs) build
	cargo rustc --locked --package claimlock-python $(if $(is-macos),-- -Clink-arg=-undefined -Clink-arg=dynamic_lookup)
	@rm -f $(@D)/_native.*.so # that of `pip install --editable` would take precedence
	install target/debug/lib_native.$(if $(is-macos),dylib,so) $@

go-client:
	@$(needs) go
	CGO_ENABLED=0 go -C clients/go build -o $(CURDIR)/target/go/ ./internal/conformance ./internal/effects/checkout

go-stubs: typescript-client
	@$(needs) go
	cd tests/robustness && CGO_ENABLED=0 $(CURDIR)/$(buf) generate
	cd examples/generated-stubs && CGO_ENABLED=0 $(CURDIR)/$(buf) generate --template $(CURDIR)/tests/robustness/buf.gen.yaml
