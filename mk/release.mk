# Packages, images and their publication.

DOCKER ?= docker
# The repository that `make docker` tags, and that the chart in dist/ uses.
IMAGE ?= claimlock
# PGO=1 makes `make dist` use profile-guided optimisation, as a release does.
PGO ?=
version := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)

version: ## Copy the version in Cargo.toml to the clients, the chart and the lock files.
	@$(needs) python
	scripts/version.py

dist: ## Build the files of a release in dist/.
	@$(needs) build dpkg-dev helm node python java
	@scripts/python-needs.sh
	scripts/version.py --check
ifdef PGO
	@$(needs) llvm-tools redis-server
	CLAIMLOCK_COMMIT=$(commit) scripts/pgo-build.sh
else
	CLAIMLOCK_COMMIT=$(commit) cargo build --release --locked --bin claimlock --target-dir target
endif
	scripts/dist.sh target/$(if $(PGO),pgo,release)/claimlock $(version) $(commit) $(IMAGE)

publish: ## Upload dist/ and the images from a tagged commit; see docs/internals/releasing.md.
	@$(needs) build curl gh gpg helm jq node twine
	scripts/publish.sh $(version) $(commit) $(IMAGE) $(PARTS)

# Later builds move every tag except the one with the commit, so roll back to that one.
docker-build = $(DOCKER) build --build-arg CLAIMLOCK_VERSION=$(version) --build-arg CLAIMLOCK_COMMIT=$(commit)
docker: ## Build both images: claimlock:slim, and claimlock:latest with an embedded Valkey.
	$(docker-build) --target slim $(addprefix --tag $(IMAGE):,slim $(version)-slim $(version)-$(commit)-slim) .
	$(docker-build) --target embedded $(addprefix --tag $(IMAGE):,latest $(version) $(version)-$(commit)) .
