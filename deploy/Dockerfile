# Builds the image that the chart runs, with a container engine:
#
#   docker build --file deploy/Dockerfile --build-arg CAIRN_COMMIT=$(git rev-parse --short=12 HEAD) \
#       --tag REGISTRY/cairn:0.1.0 .
#
# `cargo xtask image` makes one without an engine.
FROM rust:1.95-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends clang libclang-dev && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# What `cairn --version` prints; the build context has no git directory.
ARG CAIRN_COMMIT
# RocksDB alone takes minutes to compile, so the build directory is cached.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/usr/local/cargo/build \
    cargo build --locked --release --package cairn && strip --strip-debug -o /cairn target/release/cairn

# The same Debian release as above, because the binary links its C library.
FROM debian:bookworm-slim
# The tools with which the CSI driver formats, checks and grows filesystems; CAs and time zones for backups.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends e2fsprogs xfsprogs btrfs-progs ca-certificates tzdata \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /cairn /usr/bin/cairn
ENTRYPOINT ["cairn"]
CMD ["--help"]
