name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # The matrix comes from scripts/test, so a new part gets a job without a change here.
  parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        # Naming the shell turns on pipefail.
        shell: bash
        run: |
          names=$(scripts/test --list all | jq --raw-input --null-input --compact-output '[inputs]')
          echo "names=$names" >>"$GITHUB_OUTPUT"

  test:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      # Tests cut networks, mount file systems and run containers.
      options: --privileged --init
    env:
      PART: ${{ matrix.part }}
      DOWNLOADS: |
        ~/.npm
        ~/.cache/uv
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # The checkout belongs to the runner's user, and the packages are made from `git ls-files`.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # All parts but lint make the same build, so they share one cache, which one of them saves.
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.part == 'lint' && 'lint' || 'build' }}
          save-if: ${{ github.ref == 'refs/heads/main' && (matrix.part == 'lint' || matrix.part == 'rust') }}
          # scripts/test keeps a tool that it finds, so a cached one would outlive a change of its version.
          cache-bin: false
      - id: downloads
        uses: actions/cache/restore@v5
        with:
          path: ${{ env.DOWNLOADS }}
          key: downloads-${{ hashFiles('**/package-lock.json', 'tests/**/requirements*.txt') }}
          restore-keys: downloads-
      - run: .ci/run "$PART"
      # This part installs the most packages. A cache for each part would crowd out the builds.
      - if: matrix.part == 'browsers' && github.ref == 'refs/heads/main' && steps.downloads.outputs.cache-hit != 'true'
        uses: actions/cache/save@v5
        with:
          path: ${{ env.DOWNLOADS }}
          key: ${{ steps.downloads.outputs.cache-primary-key }}

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo run --locked -- demo --exit
