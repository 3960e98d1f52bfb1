# syntax=docker/dockerfile:1

# Builds two images from one static binary:
#
#   docker build --target slim .    binary only; requires CLAIMLOCK_REDIS_URL
#   docker build .                  with embedded Valkey; data in /var/lib/claimlock
#
#   docker run -p 127.0.0.1:7420:7420 -v claimlock:/var/lib/claimlock claimlock
#
# Both listen on all interfaces so that published ports work, without authentication
# (CLAIMLOCK_NO_CREDENTIALS) or TLS (CLAIMLOCK_INSECURE). A credentials file and a certificate
# override these defaults:
#
#   docker run -e CLAIMLOCK_CREDENTIALS_FILE=/conf/credentials.toml -e CLAIMLOCK_TLS_CERT_FILE=/conf/tls.crt \
#     -e CLAIMLOCK_TLS_KEY_FILE=/conf/tls.key -v ./conf:/conf:ro …

# Pinned to a minor version for repeatable builds; must be at least rust-version in Cargo.toml.
FROM rust:1.95-bookworm AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends musl-tools \
    && rm -rf /var/lib/apt/lists/* \
    && rustup target add "$(uname -m)-unknown-linux-musl"
WORKDIR /build
COPY . .
# Cache mounts speed up rebuilds but are not part of the image, so copy the binary out.
# /out/data is the empty directory that initializes the volume.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/build/target \
    target="$(uname -m)-unknown-linux-musl" \
    && cargo build --locked --release --bin claimlock --target "$target" \
    && install -D "target/$target/release/claimlock" /out/claimlock \
    && install -d -m 0700 /out/data

FROM scratch AS slim
LABEL org.opencontainers.image.title="claimlock" \
      org.opencontainers.image.description="Idempotency keys and locks over gRPC, using an external Redis" \
      org.opencontainers.image.licenses="Apache-2.0"
# Public CA certificates, for rediss:// and sslrootcert=system.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /out/claimlock /claimlock
ENV CLAIMLOCK_GRPC_ADDR=0.0.0.0:7420 \
    CLAIMLOCK_HTTP_ADDR=0.0.0.0:7421 \
    CLAIMLOCK_INSECURE=true \
    CLAIMLOCK_NO_CREDENTIALS=true
EXPOSE 7420 7421
USER 65532:65532
# Uses the HTTP port, which never needs TLS. If a flag or config file changes the port, update
# CLAIMLOCK_HTTP_ADDR too. Orchestrators should probe /readyz and /healthz directly.
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s \
    CMD ["/claimlock", "health", "--over-http", "--call-timeout", "2s"]
ENTRYPOINT ["/claimlock"]
CMD ["serve"]

FROM alpine:3.22 AS embedded
LABEL org.opencontainers.image.title="claimlock" \
      org.opencontainers.image.description="Idempotency keys and locks over gRPC, with its own Valkey" \
      org.opencontainers.image.licenses="Apache-2.0"
RUN apk add --no-cache ca-certificates valkey
COPY --from=build /out/claimlock /claimlock
COPY --from=build --chown=65532:65532 /out/data /var/lib/claimlock
ENV CLAIMLOCK_GRPC_ADDR=0.0.0.0:7420 \
    CLAIMLOCK_HTTP_ADDR=0.0.0.0:7421 \
    CLAIMLOCK_INSECURE=true \
    CLAIMLOCK_NO_CREDENTIALS=true \
    CLAIMLOCK_DATA_DIR=/var/lib/claimlock
EXPOSE 7420 7421
VOLUME /var/lib/claimlock
USER 65532:65532
# If a flag or config file changes the HTTP port, update CLAIMLOCK_HTTP_ADDR too, or override this
# check (--health-cmd, --no-healthcheck).
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s \
    CMD wget -q -O /dev/null "http://127.0.0.1:${CLAIMLOCK_HTTP_ADDR##*:}/readyz"
ENTRYPOINT ["/claimlock"]
CMD ["serve"]
