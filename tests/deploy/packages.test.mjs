// Builds the packages from the binary under test, and installs and runs each as docs/install.md says.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { mkdir, readdir, readFile, symlink, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { pathToFileURL } from "node:url";
import { muster, scratch } from "../harness/cli.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary, PATIENCE_MS, until } from "../harness/server.mjs";
import { describeUnless } from "../harness/skips.mjs";
import { configuration, deploy, LEAVE_MS, root, run, text } from "./lib/files.mjs";

const PACKAGE = path.join(root, "scripts/package");
const NODE = "http://127.0.0.1:4000";
const UNIT = "/lib/systemd/system/muster.service";
const DEMO_DONE = /The task is complete/;

const documented = async (heading) => (await codeBlocks("docs/install.md", heading)).map(({ code }) => code);
const lastLine = (output) => output.split("\n").at(-1);

// Writes go to memory, and the empty /run hides this machine's service manager. The last command waits for the end of
// its input; as process 1, it takes every other process with it, even if the test is killed.
const ENTER_ROOT = `
  mount -t tmpfs tmpfs mount
  cd mount
  mkdir upper work merged
  mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work merged
  cd merged
  mount -t proc proc proc
  mount --rbind /dev dev
  mount -t sysfs -o ro sysfs sys
  mount -t cgroup2 -o ro cgroup2 sys/fs/cgroup
  for folder in run tmp home "./$CHECKOUT"; do mkdir -p "$folder"; mount -t tmpfs tmpfs "$folder"; done
  mkdir home/user old
  cp -r "$PACKAGES"/. home/user
  pivot_root . old
  umount --lazy /old
  ip link set lo up
  echo entered
  read -r || true`;

/** A disposable copy of this machine with the packages, without the checkout, and with its own processes and ports. */
async function temporaryRoot() {
  const env = { PATH: "/usr/sbin:/usr/bin:/sbin:/bin", HOME: "/home/user" };
  const holder = spawn(
    "unshare",
    ["--mount", "--net", "--cgroup", "--pid", "--kill-child", "bash", "-ec", ENTER_ROOT],
    {
      cwd: files.folder,
      env: { ...env, CHECKOUT: root, PACKAGES: files.file("the packages") },
    },
  );
  const closed = new Promise((resolve) => holder.on("close", resolve));
  let output = "";
  for (const stream of [holder.stdout, holder.stderr]) stream.on("data", (data) => (output += data));
  let isClosed = false;
  closed.then(() => (isClosed = true));
  await until("the temporary root", () => {
    assert.ok(!isClosed, output);
    return output.includes("entered\n");
  });
  const enter = [
    `--target=${holder.pid}`,
    "--mount",
    "--net",
    "--cgroup",
    `--pid=/proc/${holder.pid}/ns/pid_for_children`,
  ];
  const sh = async (script) =>
    (
      await run("nsenter", [...enter, "bash", "-eo", "pipefail", "-c", `cd\n${script}`], {
        env,
        timeout: 4 * PATIENCE_MS,
        maxBuffer: 1 << 26,
      })
    ).stdout.trim();
  return {
    sh,
    /** Waits for a node; `running` is the command that serves, whose failure says why there is none. */
    ready: (...running) =>
      Promise.race([...running, sh(`curl -fsS --retry 60 --retry-delay 1 --retry-all-errors ${NODE}/ready`)]),
    end() {
      holder.stdin.end();
      return closed;
    },
  };
}

async function assertTokenAndConsole({ sh }, token) {
  assert.match(
    await sh(`curl -fsS ${NODE}/api/v1/admin/users -H 'Authorization: Bearer ${token}' -d '{"name":"Ada"}'`),
    /"Ada"/,
  );
  assert.match(await sh(`curl -fsSL ${NODE}/console`), /<form/);
}

async function assertCompletions({ sh }, share, zshFolder) {
  const places = {
    bash: "bash-completion/completions/muster",
    zsh: `zsh/${zshFolder}/_muster`,
    fish: "fish/vendor_completions.d/muster.fish",
  };
  for (const [shell, place] of Object.entries(places)) {
    assert.equal(await sh(`cat ${share}/${place}`), (await muster(["completions", shell])).stdout.trim());
  }
}

async function assertManual({ sh }, folder) {
  const present = (await sh(`cd ${folder}; find . -printf '%P\\n'`)).split("\n");
  assert.ok(present.includes("docs/install.md"));
  const links = (
    await sh(`cd ${folder}; grep -roP --include='*.md' '\\]\\(\\K[^):# ]+(?=[)#])' README.md docs deploy`)
  ).split("\n");
  const broken = links
    .map((line) => line.split(":"))
    .filter(([page, link]) => !present.includes(path.join(page, "..", link, ".")));
  assert.deepEqual(broken, [], "commit what the manual links to, and list it in scripts/package");
}

/** The system calls in a list of names and systemd's groups. */
async function systemCalls(names) {
  const groups = names.filter((name) => name.startsWith("@"));
  if (groups.length === 0) return names;
  const { stdout } = await run("systemd-analyze", ["syscall-filter", ...groups]);
  return [...names, ...(await systemCalls(stdout.match(/(?<=^ +)[@\w-]+$/gm)))];
}

const files = await scratch();
for (const folder of ["mount", "the packages"]) await mkdir(files.file(folder));

/** Why there can be no temporary root here, or null. Any failure but a missing privilege is the test's own. */
async function whyNoTemporaryRoot() {
  if (process.getuid() !== 0) return "a temporary root needs root";
  try {
    await (await temporaryRoot()).end();
    return null;
  } catch (error) {
    const [refusal] =
      /.*(not permitted|permission denied|unknown filesystem|wrong fs type).*/i.exec(error.message) ?? [];
    if (!refusal) throw error;
    return `this container cannot make a temporary root: ${refusal}`;
  }
}
const without = await whyNoTemporaryRoot();

let printed;
before(async () => {
  // Compressing a debug build is slow.
  const env = { ...process.env, DPKG_DEB_COMPRESSOR_TYPE: "none", GZIP: "-1" };
  const { stdout } = await run(
    PACKAGE,
    ["--binary", path.resolve(binary()), "--output=the packages", "tar", " DEB\r", "oci"],
    { cwd: files.folder, env },
  );
  printed = stdout.trim().split("\n");
});
after(() => files.remove());

describe("scripts/package", () => {
  test("prints the files that it wrote", async () => {
    const written = await readdir(files.file("the packages"));
    assert.deepEqual(printed.toSorted(), written.map((name) => files.file(`the packages/${name}`)).sort());
    assert.equal(written.length, 3);
  });

  test("each package runs the demo when it is merely unpacked, which needs no privileges", async () => {
    const script = `
      mkdir tar image
      tar -xzf "$1" -C tar --strip-components=1
      dpkg-deb --extract "$2" deb
      tar -xf "$3" -C image
      umoci unpack --rootless --image "image:$(umoci list --layout image)" oci`;
    await run("bash", ["-ec", script, "unpack", ...printed], { cwd: files.folder });
    for (const prefix of ["tar", "deb/usr", "oci/rootfs/usr/local"]) {
      const demo = await run(files.file(`${prefix}/bin/muster`), ["demo", "--exit", "--listen", "127.0.0.1:0"], {
        cwd: files.folder,
      });
      assert.match(demo.stdout, DEMO_DONE);
    }
  });

  test("explains bad arguments", async () => {
    await assert.rejects(run(PACKAGE, ["rpm"]), { code: 2, stderr: /unknown argument 'rpm'\nusage:/ });
    await assert.rejects(run(PACKAGE, ["tar", "--binary"]), { code: 2, stderr: /--binary needs a path/ });
    for (const wrong of [process.execPath, files.file("absent")]) {
      await assert.rejects(run(PACKAGE, ["tar", "--binary", wrong]), {
        code: 2,
        stderr: /not a muster binary.*leave out --binary/,
      });
    }
  });
});

describeUnless(without, "the archive", () => {
  let machine;
  before(async () => {
    machine = await temporaryRoot();
    const [installAndServe] = await documented("Archive");
    await machine.ready(machine.sh(installAndServe));
  });
  after(() => machine?.end());

  test("serves the console, with the token where the manual says", async () => {
    await assertTokenAndConsole(machine, await machine.sh("cat muster-data/operator-token"));
  });

  test("holds a stripped binary that runs the demo", async () => {
    assert.doesNotMatch(await machine.sh("readelf --sections --wide .local/bin/muster"), /\.symtab|\.debug_line/);
    assert.match(await machine.sh(".local/bin/muster demo --exit"), DEMO_DONE);
  });

  test("holds the completions and the manual", async () => {
    await assertCompletions(machine, ".local/share", "site-functions");
    await assertManual(machine, ".local/share/doc/muster");
  });
});

describeUnless(without, "the Debian package", () => {
  let machine, installOutput, unit;
  const values = (name) => [...unit.matchAll(new RegExp(`^${name}=(.*)$`, "gm"))].map(([, value]) => value);
  const value = (name) => values(name)[0];

  /** Runs a command as the unit's user on a read-only root, and records its system calls. */
  const asService = (command, trace) =>
    machine.sh(`
      install -d -o ${value("User")} -g ${value("Group")} -m ${value("StateDirectoryMode")} /var/lib/${value("StateDirectory")}
      unshare --mount bash -ec '
        mount --bind /var/lib/${value("StateDirectory")}{,}
        mount -o remount,bind,ro /
        cd ${value("WorkingDirectory")}
        umask ${value("UMask")}
        setpriv --reuid ${value("User")} --regid ${value("Group")} --clear-groups --no-new-privs --bounding-set -all strace -f -o ${trace} ${command}'`);

  async function assertWithinFilters(file) {
    const trace = await machine.sh(`cat ${file}`);
    const used = new Set(trace.match(/(?<=^\d+ +)\w+(?=\()/gm));
    assert.ok(used.has("accept4") && used.has("exit_group"), "the trace covers a whole run");
    const listed = (deny) =>
      systemCalls(
        values("SystemCallFilter")
          .filter((line) => line.startsWith("~") === deny)
          .flatMap((line) => line.match(/[@\w-]+/g)),
      );
    const [allowed, denied] = [await listed(false), await listed(true)];
    assert.deepEqual(
      [...used].filter((call) => !allowed.includes(call) || denied.includes(call)),
      [],
    );
    for (const family of trace.match(/(?<= socket\()\w+/g))
      assert.ok(value("RestrictAddressFamilies").split(" ").includes(family), family);
    assert.equal(trace.match(/.*(PROT_WRITE\|PROT_EXEC|mprotect\(.*PROT_EXEC).*/g), null, "MemoryDenyWriteExecute");
  }

  before(async () => {
    machine = await temporaryRoot();
    // Slim images drop documentation, and reading the package lists takes seconds.
    await machine.sh("rm -rf /etc/dpkg/dpkg.cfg.d /var/lib/apt/lists/*");
    const [install] = await documented("Debian and Ubuntu");
    installOutput = await machine.sh(install);
    unit = await machine.sh(`cat ${UNIT}`);
  });
  after(() => machine?.end());

  test("enables the service, and says where the console and the token are", async () => {
    assert.equal(await machine.sh("systemctl is-enabled muster"), "enabled");
    for (const place of [`${NODE}/console`, "/var/lib/muster/operator-token"])
      assert.ok(installOutput.includes(place), installOutput);
    assert.match(await machine.sh("dpkg --status muster"), /^Depends: .*libc6 \(>= /m);
    assert.equal(await machine.sh("stat -c '%U %a' /etc/muster/muster.env"), "root 600");
  });

  test("holds the completions and the manual", async () => {
    await assertCompletions(machine, "/usr/share", "vendor-completions");
    await assertManual(machine, "/usr/share/doc/muster");
  });

  test("the unit is valid, has an exposure of at most 1.5, and fits the node's limits", async () => {
    assert.equal(await machine.sh(`systemd-analyze verify --recursive-errors=no ${UNIT} 2>&1`), "");
    const report = await machine.sh(`systemd-analyze security --offline=true ${UNIT}`);
    assert.ok(Number(/exposure level for muster.service: ([\d.]+)/.exec(report)[1]) <= 1.5, report);
    const { settings } = await configuration({ file: path.join(deploy, "packages/debian/muster.toml") });
    assert.ok(Number(value("LimitNOFILE")) > settings["limits.connections_max"]);
    assert.ok(
      Number(value("TimeoutStopSec")) * 1_000 > settings["drain.unready_ms"] + settings["drain.timeout_ms"] + LEAVE_MS,
    );
  });

  test("the unit's command serves and drains within the unit's restrictions", async () => {
    const running = asService(value("ExecStart"), "/tmp/serve.trace");
    await machine.ready(running);
    const [, showToken] = await documented("Debian and Ubuntu");
    await assertTokenAndConsole(machine, await machine.sh(showToken));
    await machine.sh("read -r pid _ </tmp/serve.trace; kill $pid");
    await running;
    await assertWithinFilters("/tmp/serve.trace");
  });

  test("the demo runs within the unit's restrictions", async () => {
    assert.match(await asService("muster demo --exit", "/tmp/demo.trace"), DEMO_DONE);
    await assertWithinFilters("/tmp/demo.trace");
  });

  test("reinstalling keeps edited settings, and purging keeps the data", async () => {
    assert.equal(
      lastLine(
        await machine.sh(
          "echo '# edited' >>/etc/muster/muster.toml; dpkg --install muster_*.deb; cat /etc/muster/muster.toml",
        ),
      ),
      "# edited",
    );
    assert.match(await machine.sh("dpkg --purge muster"), /data is kept in \/var\/lib\/muster/);
    await machine.sh("test -s /var/lib/muster/muster.db; test ! -e /etc/muster; test ! -e /usr/bin/muster");
    assert.equal(await machine.sh("find /etc/systemd -name muster.service"), "");
  });
});

describeUnless(without, "the image", () => {
  let machine, token;
  before(async () => {
    machine = await temporaryRoot();
    // A nested container gets no overlay, journal or higher limits, and must leave this machine's cgroups alone.
    await machine.sh(`
      printf '%s\\n' '[storage]' 'driver="vfs"' 'graphroot="/tmp/containers"' 'runroot="/run/containers"' >/etc/containers/storage.conf
      printf '%s\\n' '[containers]' 'cgroups="disabled"' 'default_ulimits=["nofile=1024:1024","nproc=1024:1024"]' 'log_driver="k8s-file"' \
        '[engine]' 'runtime="crun"' 'cgroup_manager="cgroupfs"' 'events_logger="none"' 'lock_type="file"' >/etc/containers/containers.conf`);
    const [loadAndRun] = await documented("Container");
    token = lastLine(await machine.sh(loadAndRun));
    await machine.ready();
  });
  after(() => machine?.end());

  test("serves the console, and takes the token", () => assertTokenAndConsole(machine, token));

  test("runs the demo, and resolves names", async () => {
    assert.match(await machine.sh("podman exec muster muster demo --exit"), DEMO_DONE);
    await machine.sh("podman exec -e MUSTER_URL=http://localhost:4000 muster muster ready");
  });

  test("has the Dockerfile's user, paths and environment", async () => {
    const stage = (await text("Dockerfile"))
      .split("\nFROM ")
      .at(-1)
      .replaceAll(/\\\n\s*/g, "");
    const stated = (name) => new RegExp(`^${name} (.*)$`, "m").exec(stage)[1];
    const [{ Config: config }] = JSON.parse(await machine.sh("podman image inspect $(podman images --quiet)"));
    assert.deepEqual(
      [config.User, config.WorkingDir, config.StopSignal, ...Object.keys(config.Volumes)],
      ["USER", "WORKDIR", "STOPSIGNAL", "VOLUME"].map(stated),
    );
    assert.deepEqual([config.Entrypoint, config.Cmd], [JSON.parse(stated("ENTRYPOINT")), JSON.parse(stated("CMD"))]);
    assert.deepEqual(
      config.Env.filter((variable) => !variable.startsWith("PATH=")),
      stated("ENV").split(" "),
    );
    assert.deepEqual(
      Object.keys(config.ExposedPorts),
      stated("EXPOSE")
        .split(" ")
        .map((port) => `${port}/tcp`),
    );
    const mounted = await machine.sh("podman image mount $(podman images --quiet)");
    for (const folder of stage.match(/(?<=--chown=\S+ \S+ )\S+/g))
      assert.equal(await machine.sh(`stat -c %u:%g ${mounted}${folder}`), config.User);
    assert.match(
      await machine.sh(`openssl storeutl -noout ${mounted}/etc/ssl/certs/ca-certificates.crt`),
      /Total found: \d{3}$/,
    );
  });

  test("is the same image as an OCI archive and as a Docker archive", async () => {
    const id = await machine.sh("podman inspect --type container --format '{{.Image}}' muster");
    for (const format of ["oci-archive", "docker-archive"])
      assert.equal(await machine.sh(`podman pull --quiet ${format}:$(echo muster-*.oci.tar)`), id);
  });
});

/** A repository with the files of the last commit and no history, which cargo would take a quarter of a minute to clone. */
async function lastCommitAlone() {
  const script = `
    git clone --quiet --bare --shared "$1" last-commit
    cd last-commit
    git update-ref HEAD "$(git -c user.name=Test -c user.email=test@example.com commit-tree -m Files 'HEAD^{tree}')"`;
  await run("bash", ["-ec", script, "clone", root], { cwd: files.folder });
  return files.file("last-commit");
}

describe("cargo install --git", () => {
  test("selects the package in the last commit, resolves its lock file and reaches the compiler", async () => {
    // Cargo's clone goes to a temporary home, which shares the downloaded crates.
    const home = files.file("cargo");
    await mkdir(home);
    for (const name of ["registry", "config.toml"]) {
      const shared = path.join(process.env.CARGO_HOME ?? path.join(os.homedir(), ".cargo"), name);
      if (existsSync(shared)) await symlink(shared, path.join(home, name));
    }
    // Compiling takes minutes, so the wrapper lets only cargo's queries through.
    await writeFile(
      files.file("wrapper"),
      '#!/bin/sh\ncase "$*" in *--emit=*) echo "reached the compiler" >&2; exit 1 ;; esac\nexec "$@"\n',
      { mode: 0o755 },
    );
    const [, toolchain] = /channel = "(.*)"/.exec(await readFile(path.join(root, "rust-toolchain.toml"), "utf8"));
    const env = {
      RUSTUP_TOOLCHAIN: toolchain,
      ...process.env,
      URL: pathToFileURL(await lastCommitAlone()).href,
      CARGO_HOME: home,
      CARGO_TARGET_DIR: files.file("target"),
      CARGO_TERM_COLOR: "never",
      RUSTC_WRAPPER: files.file("wrapper"),
    };
    const [install] = await documented("From a git URL");
    await assert.rejects(run("bash", ["-c", install], { cwd: files.folder, env }), {
      stderr: /Installing muster v.*reached the compiler/s,
    });
  });

  test("git ignores nothing in the crates that make the binary", async () => {
    const { stdout } = await run(
      "git",
      [
        "ls-files",
        "--others",
        "--ignored",
        "--exclude-per-directory=.gitignore",
        "protocol",
        "actors/src",
        "sdk/rust",
        "node",
      ],
      { cwd: root },
    );
    assert.equal(stdout, "");
  });
});
