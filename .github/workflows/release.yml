name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    # A program that is built in Debian 12 needs only glibc 2.34, so it also starts on Ubuntu 22.04
    # and RHEL 9. scripts/pgo needs the privileges for the network namespaces of its emulated link.
    container:
      image: debian:12
      options: --privileged
    timeout-minutes: 180
    steps:
      # The checkout needs git. scripts/pgo trains captures only where Postgres is installed.
      - name: Install the build tools
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update -q
          apt-get install -yq build-essential ca-certificates curl git iproute2 postgresql
          git config --global --add safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # scripts/package installs from this clone with git
      - name: Compare the tag with the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml | head -n 1)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "The tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version." >&2
            exit 1
          fi
      - name: Install Rust
        run: |
          curl --proto '=https' -fsS -o /tmp/rustup.sh https://sh.rustup.rs
          sh /tmp/rustup.sh -y --default-toolchain 1.100.1 --profile minimal --component llvm-tools
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - run: scripts/package
      - uses: actions/upload-artifact@v4
        with:
          name: tidegate-${{ github.ref_name }}
          path: target/artifacts/
          if-no-files-found: error
