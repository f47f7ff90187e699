# Publishes the server's programs, its image and chart, and the library. CONTRIBUTING.md lists the steps of a release.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

defaults:
  run:
    shell: bash

jobs:
  draft:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Check that the tag has the version of the library, the server and the chart
        run: |
          for file in Cargo.toml server/Cargo.toml; do
            grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" "$file"
          done
          grep -Fx "version: ${GITHUB_REF_NAME#v}" server/chart/Chart.yaml
          grep -Fx "appVersion: ${GITHUB_REF_NAME#v}" server/chart/Chart.yaml
      - run: cargo publish --locked --package peerlimit --dry-run
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "CHANGELOG.md lists the changes."
        env:
          GH_TOKEN: ${{ github.token }}

  programs:
    needs: draft
    strategy:
      matrix:
        # cargo-zigbuild links the programs for Linux against this glibc, instead of the newer one of the runner.
        include:
          - { target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04, architecture: amd64, glibc: "2.35" }
          - { target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm, architecture: arm64, glibc: "2.35" }
          - { target: x86_64-apple-darwin, runner: macos-latest }
          - { target: aarch64-apple-darwin, runner: macos-latest }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target ${{ matrix.target }}
      - if: matrix.glibc
        run: |
          python3 -m venv "$RUNNER_TEMP/zig"
          "$RUNNER_TEMP/zig/bin/pip" install cargo-zigbuild==0.24.1 ziglang==0.17.1
          echo "$RUNNER_TEMP/zig/bin" >>"$GITHUB_PATH"
      - run: python3 server/licenses.py ${{ matrix.target }} >LICENSE-dependencies
      - uses: taiki-e/upload-rust-binary-action@v1
        with:
          bin: peerlimit-server
          manifest-path: server/Cargo.toml
          target: ${{ matrix.target }}${{ matrix.glibc && format('.{0}', matrix.glibc) }}
          build-tool: ${{ matrix.glibc && 'cargo-zigbuild' || 'cargo' }}
          profile: dist
          locked: true
          include: LICENSE,LICENSE-dependencies
          checksum: sha256
          token: ${{ github.token }}
      - if: matrix.glibc
        name: Check that the program needs no newer glibc
        run: |
          cp target/${{ matrix.target }}/dist/peerlimit-server .
          needed=$(objdump -T peerlimit-server | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
          printf '%s\n' "$needed" ${{ matrix.glibc }} | sort -V --check
      - if: matrix.architecture
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: |
            peerlimit-server
            LICENSE
            LICENSE-dependencies
          if-no-files-found: error

  image-and-chart:
    needs: programs
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          pattern: a??64
          path: programs
      # Artifacts lose their permissions.
      - run: chmod 755 programs/*/peerlimit-server
      - name: Choose the names
        run: |
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      - uses: docker/setup-buildx-action@v4
      # Helm uses this login too.
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - uses: docker/build-push-action@v7
        with:
          context: .
          file: server/Dockerfile
          build-contexts: build=programs
          platforms: linux/amd64,linux/arm64
          tags: ${{ env.REGISTRY }}/peerlimit-server:${{ env.VERSION }}
          labels: org.opencontainers.image.source=${{ github.server_url }}/${{ github.repository }}
          push: true
      - uses: azure/setup-helm@v5
        with:
          version: v4.2.0
      - name: Publish the chart, with the image as its default
        run: |
          sed -i "s|repository: registry.example.com/|repository: $REGISTRY/|" server/chart/values.yaml
          helm package server/chart
          helm push "peerlimit-server-$VERSION.tgz" "oci://$REGISTRY/charts"

  # After all others, because a version on crates.io can never be replaced.
  crate:
    needs: image-and-chart
    runs-on: ubuntu-latest
    timeout-minutes: 20
    environment: crates-io
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo publish --locked --package peerlimit
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
