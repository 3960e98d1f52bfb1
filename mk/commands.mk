# The commands and settings that several files use. This file has no targets.

# Selects parts of `make test-full` or `make publish`, as in: make test-full PARTS='test-helm doc'
PARTS ?=

commit = $(or $(CLAIMLOCK_COMMIT),$(shell git describe --always --abbrev=12 --exclude '*' --dirty 2>/dev/null),unknown)
is-macos = $(filter Darwin,$(shell uname))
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
export PATH := $(subst : ,:,$(foreach tool,node go java maven python,$(TOOLS_DIR)/$(tool)/bin:))$(PATH):$(HOME)/.cargo/bin

list-targets = awk -F ':.* $(1) ' '/^[a-z0-9 -]+:.* $(1) / { printf "  %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# One step at a time, because nextest owns the concurrency budget. Only `test-rest` runs some steps in parallel.
# $(call in-parallel,JOBS) is the command for that.
in-parallel = $(MAKE) --no-print-directory --jobs=$(1) IN_PARALLEL=1
ifdef IN_PARALLEL
# Cargo would find Make's job server in them.
unexport MAKEFLAGS MFLAGS
else
.NOTPARALLEL:
endif
