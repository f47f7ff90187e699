# Build this from the root of the repository:
#
#     docker build -f examples/kubernetes/Dockerfile -t registry.example.com/hello:1 .
#
# The program needs only libc, libm and libgcc_s. The runtime image has these, but no shell and no package manager. Both
# images use the same Debian release, so that the program finds the libc that it was built against.
FROM docker.io/library/rust:1-trixie AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --release --locked --example kubernetes \
    && cp target/release/examples/kubernetes /hello \
    && mkdir /empty

FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /hello /hello
# The folder for a snapshot. Docker gives a new volume the owner of the folder at which it is mounted.
COPY --from=build --chown=65532:65532 /empty /var/lib/hello
# The user is given by number because `runAsNonRoot` cannot check a name.
USER 65532:65532
EXPOSE 8080/tcp 9090/tcp 7946/udp 7946/tcp
ENTRYPOINT ["/hello"]
