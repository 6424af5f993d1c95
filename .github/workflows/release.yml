name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # scripts/package installs from this clone with git
      - run: rustup toolchain install 1.95.0 --profile minimal --component llvm-tools
      - run: rustup default 1.95.0
      - run: scripts/package
      - uses: actions/upload-artifact@v4
        with:
          name: tidegate-${{ github.ref_name }}
          path: target/artifacts/
          if-no-files-found: error
