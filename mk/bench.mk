# Benchmarks. benches/README.md describes them.

# For `make bench-NAME`: another claimlock binary to compare with.
BASELINE_BIN ?=

bench: ## List the benchmarks. `make bench-NAME` runs one, and takes ARGS, CLAIMLOCK_BIN and BASELINE_BIN.
	@benches/run.sh

bench-%:
	@exec benches/run.sh $* $(ARGS)
