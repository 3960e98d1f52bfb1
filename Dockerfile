# syntax=docker/dockerfile:1

# Builds two images from one binary:
#
#   docker build --target slim .    no shell and no store; requires CLAIMLOCK_REDIS_URL
#   docker build .                  with embedded Valkey; data in /var/lib/claimlock
#
# Both listen on all interfaces so that published ports work, so they refuse to serve without TLS and
# authentication. See docs/deployment.md for the files of `claimlock init`. To try one without either:
#
#   docker run -p 127.0.0.1:7420:7420 -v claimlock:/var/lib/claimlock \
#     -e CLAIMLOCK_INSECURE=true -e CLAIMLOCK_NO_CREDENTIALS=true claimlock

# At least rust-version in Cargo.toml. Its glibc is the oldest that the binary is sure to run on.
ARG BUILD_BASE=docker.io/library/rust:1.100-bookworm
# Needs glibc and libgcc.
ARG SLIM_BASE=gcr.io/distroless/cc-debian13
# Debian 13 has Valkey 8.1. Existing volumes were written by 8.1, so never use an older version.
ARG EMBEDDED_BASE=docker.io/library/debian:trixie-slim

FROM ${BUILD_BASE} AS build
ARG PROFILE=release
# The commit that the server reports, because the build context has no git history.
ARG CLAIMLOCK_COMMIT
WORKDIR /build
COPY . .
# Cache mounts speed up rebuilds but are not part of the image, so copy the binary out.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/build/target \
    cargo build --locked --profile "$PROFILE" --bin claimlock \
    && install -D "target/$(echo "$PROFILE" | sed 's/^dev$/debug/')/claimlock" /out/claimlock

FROM ${SLIM_BASE} AS slim
ARG CLAIMLOCK_VERSION
ARG CLAIMLOCK_COMMIT
LABEL org.opencontainers.image.title="claimlock" \
      org.opencontainers.image.description="Idempotency keys and locks over gRPC, using an external Redis" \
      org.opencontainers.image.version="$CLAIMLOCK_VERSION" \
      org.opencontainers.image.revision="$CLAIMLOCK_COMMIT" \
      org.opencontainers.image.licenses="Apache-2.0"
# Public CA certificates, for rediss:// and PostgreSQL.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /out/claimlock /claimlock
ENV CLAIMLOCK_GRPC_ADDR=0.0.0.0:7420 \
    CLAIMLOCK_HTTP_ADDR=0.0.0.0:7421
EXPOSE 7420 7421
USER 65532:65532
# Uses the HTTP port, which never needs TLS. If a flag or config file changes the port, update
# CLAIMLOCK_HTTP_ADDR too. Orchestrators should probe /readyz and /healthz directly.
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s \
    CMD ["/claimlock", "health", "--over-http", "--call-timeout", "2s"]
ENTRYPOINT ["/claimlock"]
CMD ["serve"]

FROM ${EMBEDDED_BASE} AS embedded
ARG CLAIMLOCK_VERSION
ARG CLAIMLOCK_COMMIT
LABEL org.opencontainers.image.title="claimlock" \
      org.opencontainers.image.description="Idempotency keys and locks over gRPC, with its own Valkey" \
      org.opencontainers.image.version="$CLAIMLOCK_VERSION" \
      org.opencontainers.image.revision="$CLAIMLOCK_COMMIT" \
      org.opencontainers.image.licenses="Apache-2.0"
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends ca-certificates valkey-server \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -m 0700 -o 65532 -g 65532 /var/lib/claimlock
COPY --from=build /out/claimlock /claimlock
ENV CLAIMLOCK_GRPC_ADDR=0.0.0.0:7420 \
    CLAIMLOCK_HTTP_ADDR=0.0.0.0:7421 \
    CLAIMLOCK_DATA_DIR=/var/lib/claimlock
EXPOSE 7420 7421
VOLUME /var/lib/claimlock
USER 65532:65532
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s \
    CMD ["/claimlock", "health", "--over-http", "--call-timeout", "2s"]
ENTRYPOINT ["/claimlock"]
CMD ["serve"]
