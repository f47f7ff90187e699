//! Snapshots that cannot be read or saved.

use std::{fs, process::Command};

use crate::support::{Folder, Server, program, program_with_mounts, yearly};

const ON_BAD_SNAPSHOT: &str = "PEERLIMIT_ON_BAD_SNAPSHOT";
const DIGEST_SECRET: &str = "PEERLIMIT_DIGEST_SECRET_FILE";

fn command(folder: &Folder, snapshot: &str) -> Command {
    let mut command = program();
    command.arg(folder.write("a.yaml", yearly(5))).args(["--snapshot", snapshot]).current_dir(folder.path());
    command
}

/// Asserts that the server does not start, and returns its last line.
fn error(command: &mut Command) -> String {
    let mut server = Server::spawn(command);
    assert!(!server.wait_for_exit().success());
    server.log().lines().last().unwrap().to_owned()
}

#[test]
fn each_error_has_the_advice_that_helps() {
    let folder = Folder::new();
    folder.write("damaged", "not a snapshot");
    folder.write("folder/file", "");
    let secrets = ["a", "b"].map(|letter| folder.write(letter, letter.repeat(64)));
    let mut saving = Server::spawn(command(&folder, "counts").env(DIGEST_SECRET, &secrets[0])).ready();
    saving.signal("TERM");
    assert!(saving.wait_for_exit().success());

    // No user, not even root, can create a file below a file, or read a folder as a file.
    for (snapshot, advice) in [
        ("damaged", [true, false]),
        ("counts", [true, true]),
        ("folder/file/counts", [false; 2]),
        ("folder", [false; 2]),
    ] {
        let error = error(command(&folder, snapshot).env(DIGEST_SECRET, &secrets[1]));
        assert_eq!([ON_BAD_SNAPSHOT, DIGEST_SECRET].map(|name| error.contains(name)), advice, "{error}");
        assert!(error.contains(snapshot), "{error}");
    }
}

#[test]
fn a_snapshot_beside_a_secret_needs_a_digest_secret() {
    let folder = Folder::new();
    let secret = folder.write("secret", "a".repeat(64));
    let with_secret = || {
        let mut command = command(&folder, "counts");
        command.arg("--secret-file").arg(&secret);
        command
    };
    folder.write("b.yaml", "domain: b");
    let check = |command: &mut Command| command.args(["check", "b.yaml"]).output().unwrap();
    let checked = check(&mut with_secret());
    assert!(!checked.status.success());
    for error in [error(&mut with_secret()), String::from_utf8(checked.stderr).unwrap()] {
        assert!(error.contains("use a copy of the secret in use") && error.contains(DIGEST_SECRET), "{error}");
    }
    let copy = folder.write("digest", "a".repeat(64));
    let checked = check(with_secret().env(DIGEST_SECRET, &copy));
    assert!(checked.status.success(), "{checked:?}");
    Server::spawn(with_secret().env(DIGEST_SECRET, &copy)).ready();
}

#[test]
fn the_exit_status_shows_that_the_last_save_failed() {
    let folder = Folder::new();
    folder.write("volume/other", "");
    let mut server = Server::spawn(&mut command(&folder, "volume/counts")).ready();
    assert_eq!(server.ask("user", "ann", 3), (200, 2));
    fs::rename(folder.path().join("volume"), folder.path().join("gone")).unwrap();
    folder.write("volume", "not a folder");
    server.signal("TERM");
    assert_eq!(server.wait_for_exit().code(), Some(1));
    assert!(server.log().contains("error: the last snapshot was not saved"));
}

#[test]
#[ignore = "needs root and unshare"]
fn a_mount_that_allows_no_save_stops_the_start() {
    let folder = Folder::new();
    folder.write("volume/counts", "");
    let mut saving = Server::spawn(&mut command(&folder, "saved")).ready();
    saving.signal("TERM");
    assert!(saving.wait_for_exit().success());
    for (mount, advice) in [
        ("mount --bind saved volume/counts", "mount its folder"),
        ("mount -t tmpfs -o ro none volume", "cannot write to its folder"),
    ] {
        let mut command = program_with_mounts(mount);
        command.args(["a.yaml", "--snapshot", "volume/counts"]).env(ON_BAD_SNAPSHOT, "warn");
        let error = error(command.current_dir(folder.path()));
        assert!(error.contains(advice) && !error.contains(ON_BAD_SNAPSHOT), "{error}");
    }
}

#[test]
fn a_failed_start_leaves_the_file_and_its_owner() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};

    let folder = Folder::new();
    let mut saving = Server::spawn(&mut command(&folder, "counts")).ready();
    saving.signal("TERM");
    assert!(saving.wait_for_exit().success());
    let path = folder.path().join("counts");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    // Only root can give a file to another user.
    if fs::metadata(&path).unwrap().uid() == 0 {
        chown(&path, Some(65_532), Some(65_532)).unwrap();
    }
    let state = || fs::metadata(&path).map(|it| (it.uid(), it.gid(), it.mode(), fs::read(&path).unwrap())).unwrap();
    let (before, taken) = (state(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let mut other_digests = command(&folder, "counts");
    other_digests.env(DIGEST_SECRET, folder.write("secret", "a".repeat(64)));
    let mut no_port = command(&folder, "counts");
    no_port.arg(format!("--port={}", taken.local_addr().unwrap().port()));
    for (mut command, cause) in [(other_digests, "another digest key"), (no_port, "cannot bind")] {
        assert!(error(&mut command).contains(cause));
        assert_eq!(state(), before, "{cause}");
    }
}
