//! The third host: a network namespace with the bridge between the machines, an NFS server and the test's clients.
//!
//! The server is NFS-Ganesha of the machines' own Debian, because the real kernel may have none. It is not emulated, and
//! it stays when a machine is switched off. The emulators run in this host's PID namespace, and end with it.

use super::{Done, image, note};
use crate::support::Workshop;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// PID 1 of the host. `$1` is Debian's root, `$2` the workshop. It ends when the test closes its input.
const LIFE: &str = r#"
ip link set lo up
ip link add bridge0 type bridge
ip address add 10.99.0.254/24 dev bridge0
ip link set bridge0 up
for tap in tap1 tap2 tap3; do ip tuntap add $tap mode tap; ip link set $tap master bridge0 up; done
mount --bind "$1" "$1"
mount -t proc none "$1/proc"
mount --rbind /dev "$1/dev"
for place in run var/lib/nfs; do mount -t tmpfs none "$1/$place"; done
mkdir "$1/run/ganesha" "$1/var/lib/nfs/ganesha"
mount --bind "$2" "$1/mnt"
chroot "$1" ganesha.nfsd -F -f /mnt/ganesha.conf -L /mnt/ganesha.log >&2 &
until grep -qs 'NFS SERVER INITIALIZED' "$2/ganesha.log"; do
  kill -0 $! || { cat "$2/ganesha.log" >&2; exit 1; }
  sleep 0.05
done
echo ready
exec cat
"#;

/// The export has the defaults of exports(5), so root is squashed. The server caches nothing, so that a test may use
/// the exported directory itself.
const GANESHA: &str = "
NFS_CORE_PARAM {
  Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; Allow_Set_Io_Flusher_Fail = true;
}
NFSV4 { Graceless = true; Only_Numeric_Owners = true; }
NFS_KRB5 { Active_krb5 = false; }
MDCACHE { Dir_Chunk = 0; }
EXPORT {
  Export_Id = 1; Path = /mnt/export; Pseudo = /export; Protocols = 4; SecType = sys; Access_Type = RW;
  Squash = Root_Squash; Anonymous_Uid = 65534; Anonymous_Gid = 65534; Attr_Expiration_Time = 0;
  FSAL { Name = VFS; }
}
";

pub struct Host {
    life: Child,
    export: PathBuf,
}

impl Host {
    /// The host's address, which is the machines' default route.
    pub const ADDRESS: &str = "10.99.0.254";

    pub(super) fn start(workshop: &Workshop) -> Host {
        let export = workshop.subdir("export");
        std::fs::set_permissions(&export, PermissionsExt::from_mode(0o1777)).expect("its mode");
        workshop.file("ganesha.conf", GANESHA);
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--pid", "--kill-child", "sh", "-ec", LIFE, "host"]);
        command.arg(image::directory().join("root")).arg(workshop.path(""));
        let mut life = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare");
        let mut line = String::new();
        let read = BufReader::new(life.stdout.take().expect("piped")).read_line(&mut line);
        let host = Host { life, export };
        assert_eq!(line, "ready\n", "the third host did not start: {read:?}");
        note("host", "is up");
        host
    }

    /// The directory that NFS exports. Everybody may write to it.
    pub fn export(&self) -> &Path {
        &self.export
    }

    /// A command that runs a program of the real machine on this host. Its process ends with the host at the latest.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespace("net")));
        command.arg(format!("--pid={}", self.namespace("pid_for_children")));
        command.arg(program);
        command
    }

    /// Runs a script of `sh`. The machines are at the devices `tap1` to `tap3` of `bridge0`.
    pub fn does(&self, script: &str) -> Done {
        note("host", script);
        let done = self
            .command("sh")
            .arg("-c")
            .arg(format!("exec 2>&1\n{script}"))
            .output();
        let done = done.expect("nsenter");
        Done {
            code: done.status.code().unwrap_or(-1),
            said: String::from_utf8_lossy(&done.stdout).into_owned(),
        }
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub fn must(&self, script: &str) -> String {
        let done = self.does(script);
        assert_eq!(done.code, 0, "host: {script}: {}", done.said);
        done.said
    }

    /// Runs `work` in this host's network. The sockets that it makes stay there.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let network = File::open(self.namespace("net")).expect("the host's network");
        let enter = || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("setns");
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn namespace(&self, kind: &str) -> String {
        format!("/proc/{}/ns/{kind}", self.life.id())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // `wait` closes the input first.
        let _ = self.life.wait();
    }
}
