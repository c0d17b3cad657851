# Installs what the chosen parts of scripts/test need. Only the system's packages need root; the rest goes into the
# build folder, node_modules and Cargo's own folder.

nextest_version=0.9.132
deny_version=0.19.0
actionlint_version=1.7.12
litestream_version=0.5.10
seaweedfs_version=4.18
oras_version=1.2.3
syft_version=1.44.0
uv_version=0.14.0
helm_version=4.2.0
kubernetes_version=1.34.3
etcd_version=3.4.16

packages_are_installed=0

# What a build needs.
install_compilers() {
  # SQLite and jemalloc are built from source. Without root, a missing package should end the run before the build.
  if ((EUID != 0)) || ! command -v cc >/dev/null || ! command -v make >/dev/null; then
    install_packages
    packages_are_installed=1
  fi
  wants lint || return 0
  # rustup installs what rust-toolchain.toml names, unless that toolchain was there before without these.
  if ! cargo fmt --version >/dev/null 2>&1 || ! cargo clippy --version >/dev/null 2>&1; then
    rustup component add rustfmt clippy
  fi
}

# What a build does not need, so that it can be installed meanwhile.
install_clients_and_tools() {
  ((packages_are_installed)) || install_packages
  if wants rust faults; then install_nextest; fi
  if wants lint; then install_linters; fi
  if wants lint || wants_javascript; then install_npm sdk/typescript tests; fi
  if wants clients protocols hosted cluster examples browsers scale faults; then install_npm tests/protocol-endpoints; fi
  if wants hosted cluster examples browsers scale faults; then install_npm tests/projects; fi
  if wants lint browsers; then install_npm examples/{assistant,use-chat}; fi
  if wants browsers; then install_npm tests/front-ends; fi
  if wants_clients || wants lint packages deploy browsers; then install_python library requirements-library.txt; fi
  if wants_clients || wants packages; then install_python current requirements.txt; fi
  if wants protocols; then install_python mcp-1 requirements-mcp-1.txt; fi
  if wants clients cluster examples; then install_python realtime requirements-realtime.txt; fi
  if wants operations; then install_litestream; fi
  if wants operations; then install_seaweedfs; fi
  if wants deploy; then install_deploy_tools; fi
  if wants deploy; then install_kubernetes; fi
  if wants deploy packages; then install_helm; fi
  if wants packages; then install_release_tools; fi
}

# The server programs are not on the path where Debian installs them.
has_postgresql() {
  command -v postgres >/dev/null || compgen -G "/usr/lib/postgresql/*/bin/postgres" >/dev/null
}

# Debian's package would make a cluster and start it on port 5432; the tests make theirs.
make_no_postgresql_cluster() {
  local settings=/etc/postgresql-common/createcluster.conf
  [[ -e $settings ]] && return
  mkdir -p "${settings%/*}"
  echo "create_main_cluster = false" >"$settings"
}

# The parts with a test that starts Chromium.
wants_browser() {
  wants clients hosted examples packages browsers scale
}

# Prints the system's packages that are missing.
missing_packages() {
  local -A package_of=([cc]="gcc libc6-dev" [make]=make [curl]=curl)
  if wants_build; then
    package_of+=([openssl]=openssl [pkill]=procps [strace]=strace [setpriv]=util-linux [psql]=postgresql-client)
    package_of+=([redis-server]=redis-server)
    has_postgresql || echo postgresql
  fi
  if wants lint || wants_javascript; then
    package_of+=([python3]=python3 [git]=git)
    python3 -c "import ensurepip" 2>/dev/null || echo python3-venv
  fi
  if wants_javascript; then package_of+=([haproxy]=haproxy); fi
  if wants clients postgres operations examples faults; then package_of+=([faketime]=faketime); fi
  if wants postgres failover; then package_of+=([pgbouncer]=pgbouncer); fi
  if wants_browser && ! command -v chromium >/dev/null; then
    package_of+=([chromium-headless-shell]=chromium-headless-shell)
  fi
  if wants faults packages; then package_of+=([iptables]=iptables [ip]=iproute2); fi
  if wants examples packages; then package_of+=([jq]=jq); fi
  if wants deploy; then package_of+=([nginx]=nginx); fi
  if wants packages; then
    package_of+=([dh]=debhelper [umoci]=umoci [podman]=podman [crun]=crun [systemd-analyze]=systemd)
    package_of+=([dnsmasq]=dnsmasq-base)
    package_of+=([strip]=binutils [update-ca-certificates]=ca-certificates [docker-registry]=docker-registry)
  fi
  local program
  for program in "${!package_of[@]}"; do
    command -v "$program" >/dev/null || echo "${package_of[$program]}"
  done
}

install_packages() {
  local missing
  read -ra missing <<<"$(missing_packages | tr '\n' ' ')"
  ((${#missing[@]} > 0)) || return 0
  install_with_apt "${missing[@]}"
}

# install_with_apt PACKAGE...
install_with_apt() {
  if ((EUID != 0)); then
    echo "missing; install as root: $*" >&2
    return 1
  fi
  if [[ " $* " == *" postgresql "* ]]; then make_no_postgresql_cluster; fi
  apt-get update -qq
  without_services env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
}

# Only scripts/bench needs this server. Debian installs it in sbin, which only root has on the path.
install_nats_server() {
  command -v nats-server >/dev/null || [[ -x /usr/sbin/nats-server ]] || install_with_apt nats-server
}

# The links by which systemd and init start services at boot.
boot_links() {
  { find /etc/systemd/system/*.wants /etc/rc[2-5].d -type l 2>/dev/null || true; } | sort
}

# without_services COMMAND...: the packages that COMMAND installs start no service, neither now nor at the next boot.
without_services() (
  policy=/usr/sbin/policy-rc.d
  links_before=$(boot_links)
  has_policy=1
  [[ -e $policy ]] || has_policy=0
  clean_up() {
    ((has_policy)) || rm -f "$policy"
    comm -13 <(echo "$links_before") <(boot_links) | xargs -r -d '\n' rm -f
  }
  trap clean_up EXIT
  if ((!has_policy)); then
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod +x "$policy"
  fi
  "$@"
)

# install_tool PROGRAM VERSION URL [PACKAGE]: a released binary, from conda-forge or else from its makers' URL.
# The URL is that of an archive, or of the program itself.
install_tool() {
  if command -v "$1" >/dev/null; then return; fi
  local home=$target/tools/$1
  mkdir -p "$target/tools"
  rm -rf "$home"
  if command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$home" -c conda-forge "${4:-$1}=$2"
  elif [[ $3 == */"$1" ]]; then
    curl --fail --silent --show-error --location --create-dirs --output "$home/$1" "$3"
    chmod +x "$home/$1"
  else
    mkdir "$home"
    curl --fail --silent --show-error --location "$3" | tar -xz -C "$home"
  fi
  # Cargo's subcommands go where Cargo finds them outside this script too.
  local folder=$target/tools/bin
  [[ $1 != cargo-* ]] || folder=${CARGO_HOME:-$HOME/.cargo}/bin
  install -D "$(find "$home" -type f -name "$1" -perm -u+x | head -n 1)" "$folder/$1"
  rm -rf "$home"
}

# It gives each test a process of its own, which ractor's global registries need.
install_nextest() {
  local name=cargo-nextest-$nextest_version
  install_tool cargo-nextest "$nextest_version" \
    "https://github.com/nextest-rs/nextest/releases/download/$name/$name-$(uname -m)-unknown-linux-gnu.tar.gz"
}

install_litestream() {
  local name=litestream-$litestream_version-linux-$HOSTTYPE
  install_tool litestream "$litestream_version" \
    "https://github.com/benbjohnson/litestream/releases/download/v$litestream_version/${name/aarch64/arm64}.tar.gz"
}

# The S3-compatible server for the tests of files.
install_seaweedfs() {
  local releases=https://github.com/seaweedfs/seaweedfs/releases/download
  install_tool weed "$seaweedfs_version" "$releases/$seaweedfs_version/linux_$(dpkg --print-architecture).tar.gz" seaweedfs
}

# The release workflow installs these too, through scripts/packaging/install-tools.
install_release_tools() {
  local platform
  platform=linux_$(dpkg --print-architecture)
  install_tool oras "$oras_version" \
    "https://github.com/oras-project/oras/releases/download/v$oras_version/oras_${oras_version}_$platform.tar.gz"
  install_tool syft "$syft_version" \
    "https://github.com/anchore/syft/releases/download/v$syft_version/syft_${syft_version}_$platform.tar.gz"
}

install_helm() {
  install_tool helm "$helm_version" \
    "https://get.helm.sh/helm-v$helm_version-linux-$(dpkg --print-architecture).tar.gz" kubernetes-helm
}

# The control plane on which the tests install the chart and the overlays.
install_kubernetes() {
  local architecture
  architecture=$(dpkg --print-architecture)
  local programs=https://dl.k8s.io/release/v$kubernetes_version/bin/linux/$architecture
  install_tool kubectl "$kubernetes_version" "$programs/kubectl" kubernetes-client
  install_tool kube-apiserver "$kubernetes_version" "$programs/kube-apiserver" kubernetes-server
  install_tool kube-controller-manager "$kubernetes_version" "$programs/kube-controller-manager" kubernetes-server

  local releases=https://github.com/etcd-io/etcd/releases/download
  install_tool etcd "$etcd_version" "$releases/v$etcd_version/etcd-v$etcd_version-linux-$architecture.tar.gz"
}

install_linters() {
  local releases=https://github.com/EmbarkStudios/cargo-deny/releases/download
  install_tool cargo-deny "$deny_version" \
    "$releases/$deny_version/cargo-deny-$deny_version-$(uname -m)-unknown-linux-musl.tar.gz"
  releases=https://github.com/rhysd/actionlint/releases/download
  install_tool actionlint "$actionlint_version" \
    "$releases/v$actionlint_version/actionlint_${actionlint_version}_linux_$(dpkg --print-architecture).tar.gz"
}

# install_npm FOLDER...
install_npm() {
  if ! node --version | grep -qE '^v(2[6-9]|[3-9][0-9])\.'; then
    echo "Node 26 or newer is needed" >&2
    return 1
  fi
  local folder
  for folder; do
    # npm writes this file last.
    if [[ ! $folder/node_modules/.package-lock.json -nt $folder/package-lock.json ]]; then
      (cd "$folder" && npm ci --no-audit --no-fund --loglevel=error)
    fi
  done
}

# The compiler leaves the output of removed sources in place, where a test could still import it, so each build starts
# in an empty folder. The earlier build stays in place until then, because tests in another terminal may be using it.
build_typescript_library() {
  local library=sdk/typescript
  local copy=$library/dist.new
  rm -rf "$copy"
  mkdir "$copy"

  # The compiler finds the sources of package.json's "imports" only if it writes to the dist/ beside that file. So the
  # build runs in a copy of the package, not with --outDir.
  cp -R "$library"/{src,package.json,tsconfig.json} "$copy"
  npm --prefix "$copy" run --silent build || return

  rm -rf "$library/dist"
  mv "$copy/dist" "$library/dist"
  rm -rf "$copy"
}

# Builds the library only if its sources have changed. Scripts may start side by side, so one of them builds at a time.
update_typescript_library() {
  local built=sdk/typescript/dist/index.js
  mkdir -p "$target"
  (
    flock 9
    if [[ ! -e $built || -n $(find sdk/typescript/src sdk/typescript/*.json -newer "$built" -print -quit) ]]; then
      build_typescript_library
    fi
  ) 9>"$target/typescript-library.lock"
}

# uv_install OPTION...: what `pip install` does, with a third of the CPU.
uv_install() {
  local home=$target/tools/uv index
  if [[ ! -x $home/bin/uv ]]; then
    python3 -m venv --clear "$home"
    "$home/bin/pip" install -q --disable-pip-version-check "uv==$uv_version"
  fi
  # uv does not read pip's settings, which may name a mirror.
  index=$("$home/bin/pip" config list | awk -F "'" '/\.index-url=/ && !seen++ { print $2 }')
  "$home/bin/uv" pip install --quiet --system-certs --compile-bytecode ${index:+"--default-index=$index"} "$@"
}

# install_python NAME REQUIREMENTS
install_python() {
  python_environment "$TEST_PYTHON_CLIENTS/$1" "tests/harness/python/$2"
}

# python_environment FOLDER REQUIREMENTS: made anew when the requirements have changed.
python_environment() {
  [[ ! $1/installed -nt $2 ]] || return 0
  python3 -m venv --clear --without-pip "$1"
  local requirements=$2
  # The pinned versions need Python 3.11; an older one gets the newest that it can run.
  if ! python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
    requirements=$1/requirements.txt
    sed 's/==/<=/' "$2" >"$requirements"
  fi
  uv_install --python "$1" -r "$requirements"
  touch "$1/installed"
}

# The schemas of Kubernetes, and promtool. Debian's package of Prometheus is a server, so only that program is unpacked.
install_deploy_tools() {
  mkdir -p "$TEST_DEPLOY_TOOLS"
  python_environment "$TEST_DEPLOY_TOOLS/venv" tests/deploy/requirements.txt
  [[ ! -x $TEST_DEPLOY_TOOLS/promtool ]] || return 0
  local folder
  folder=$(mktemp -d)
  (cd "$folder" && { apt-get download -qq prometheus || { apt-get update -qq && apt-get download -qq prometheus; }; })
  dpkg-deb --fsys-tarfile "$folder"/prometheus_*.deb | tar -x -C "$folder" ./usr/bin/promtool
  mv "$folder/usr/bin/promtool" "$TEST_DEPLOY_TOOLS/promtool"
  rm -rf "$folder"
}
