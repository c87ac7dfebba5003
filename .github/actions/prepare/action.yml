name: Prepare
description: Installs what `cargo xtask` does not install by itself, in the container of a test job.
runs:
  using: composite
  steps:
    # Debian 12's Node.js is too old to build the web console.
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    # xtask fetches cargo-deny, MinIO and PowerShell with micromamba.
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        micromamba create --yes --quiet --channel conda-forge --prefix /opt/nextest cargo-nextest
        ln -s /opt/nextest/bin/cargo-nextest /usr/local/bin/
        # Without KVM, the tests that need it would be skipped, and the others would run on the emulation.
        test -w /dev/kvm
