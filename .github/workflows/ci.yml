name: CI

on:
  push:
    branches: [main]
  pull_request:
  # These two also run the release jobs.
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: .ci/run ${{ matrix.jobs }}
    strategy:
      fail-fast: false
      matrix:
        # Without an argument, .ci/run runs the regular jobs.
        jobs: ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '["", "release"]' || '[""]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.jobs == 'release' && 180 || 60 }}
    # .ci/run installs its servers from Debian 12, as root.
    container:
      image: python:3.11-bookworm
      # Tests kill process trees, whose orphans need an init process. Others drop packets in a network namespace.
      options: --init --cap-add SYS_ADMIN --cap-add NET_ADMIN
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests take earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the runner's clone
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, for MySQL 8.4
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ matrix.jobs }}
