# syntax=docker/dockerfile:1
# The image of a node.
#
#   docker build -f deploy/Dockerfile -t muster:build-1 .
#
# It runs as a user of its own, and writes nowhere but to /var/lib/muster, so its root file system may be read-only.

# The compiler that rust-toolchain.toml names. SQLite and jemalloc are built from source: make and a C compiler are in it.
FROM rust:1.100.1-bookworm AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock rust-toolchain.toml ./
COPY .cargo .cargo
COPY protocol protocol
COPY actors actors
COPY sdk/rust sdk/rust
COPY node node
COPY tests tests
COPY scripts/notices scripts/
COPY LICENSE ./
# What was downloaded and built stays with the builder from one build to the next, so the result is copied out.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --release --locked --package muster \
    && install -D target/release/muster /out/muster \
    && install -D -m 644 LICENSE /out/doc/LICENSE \
    && scripts/notices > /out/doc/THIRD-PARTY-NOTICES.txt \
    && install -d /out/empty

# glibc, the system's certificates, and no shell.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /out/muster /usr/local/bin/muster
COPY --from=build /out/doc /usr/share/doc/muster
# Volumes that are made from these belong to the same user: the store's, and the certificates' of a cluster.
COPY --from=build --chown=65532:65532 /out/empty /var/lib/muster
COPY --from=build --chown=65532:65532 /out/empty /etc/muster-cluster
USER 65532:65532
WORKDIR /var/lib/muster
# Beyond loopback a node serves plain HTTP only when it is told to (MUSTER_HTTP_ALLOW_PLAINTEXT=true), or TLS.
ENV MUSTER_HTTP_LISTEN=[::]:4000 \
    MUSTER_STORE_DATA_DIR=/var/lib/muster
VOLUME /var/lib/muster
EXPOSE 4000 4100
# SIGTERM drains.
STOPSIGNAL SIGTERM
# Where TLS ends at the node: MUSTER_URL=https://…, and a certificate that its name and the system's authorities fit.
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 CMD ["/usr/local/bin/muster", "ready"]
ENTRYPOINT ["/usr/local/bin/muster"]
CMD ["serve"]
