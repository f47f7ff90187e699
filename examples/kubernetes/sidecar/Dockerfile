# The image of peerlimit-server. Build it from the root of the repository:
#
#     docker build -f examples/kubernetes/sidecar/Dockerfile -t registry.example.com/peerlimit-server:1 .
#
# Both stages use the same Debian release, so that the program finds the libc that it was built against.
FROM docker.io/library/rust:1-trixie AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --release --locked -p peerlimit-server \
    && cp target/release/peerlimit-server /peerlimit-server

FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /peerlimit-server /peerlimit-server
USER 65532:65532
# All ports bind to loopback unless a setting says otherwise.
EXPOSE 8080/tcp 8081/tcp 6070/tcp 7946/udp 7946/tcp
ENTRYPOINT ["/peerlimit-server"]
