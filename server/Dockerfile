# The image of peerlimit-server. Build it from the root of the repository:
#
#     docker build -f server/Dockerfile -t registry.example.com/peerlimit-server:1 .
#
# To use programs that are built already, add `--build-context build=FOLDER`, with FOLDER/amd64/peerlimit-server or
# FOLDER/arm64/peerlimit-server. Put LICENSE beside each, and the output of server/licenses.py as LICENSE-dependencies.

# The base and the stage `build` use the same Debian release, so that the program finds the libc of its build.
ARG BASE=gcr.io/distroless/cc-debian13:nonroot

FROM docker.io/library/rust:1-trixie AS build
ARG TARGETARCH
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked,id=peerlimit-$TARGETARCH \
    cargo build --profile dist --locked -p peerlimit-server \
    && install -D target/dist/peerlimit-server /$TARGETARCH/peerlimit-server \
    && cp LICENSE /$TARGETARCH/ \
    && python3 server/licenses.py >/$TARGETARCH/LICENSE-dependencies

# The base has no `mkdir`, and the stage `build` may be replaced, so this stage provides an empty folder.
FROM scratch AS folder
WORKDIR /empty

FROM $BASE
ARG TARGETARCH
COPY --from=build /$TARGETARCH/peerlimit-server /$TARGETARCH/LICENSE* /
# The folder for a snapshot. Docker gives a new volume the owner of the folder at which it is mounted.
COPY --from=folder --chown=65532:65532 /empty /var/lib/peerlimit
USER 65532:65532
# All ports bind to loopback unless a setting says otherwise.
EXPOSE 8080/tcp 8081/tcp 6070/tcp 7946/udp 7946/tcp
ENTRYPOINT ["/peerlimit-server"]
