# Checks the dependencies against the RustSec database. It also runs daily, because an advisory can appear at any time.
name: Advisories

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "43 4 * * *"

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          rust-version: 1.100.1
          command: check advisories
