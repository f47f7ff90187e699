use std::io::Write as _;

use super::*;

#[test]
fn panic_fails_only_its_own_save() -> io::Result<()> {
    let folder = std::env::temp_dir().join(format!("peerlimit-{:016x}", unguessable_u64()));
    fs::create_dir(&folder)?;
    let file = SnapshotFile::at(&folder.join("counts"))?;
    file.replace(|out| out.write_all(b"first"), || true)?;

    let failed = file.replace(|out| out.write_all(b"half").map(|()| panic!("a fault")), || true);
    assert_eq!(failed.map_err(|error| error.to_string()), Err("panicked: a fault".to_owned()));
    assert_eq!((fs::read_to_string(file.path())?.as_str(), fs::read_dir(&folder)?.count()), ("first", 1));

    file.replace(|out| out.write_all(b"second"), || true)?;
    assert_eq!(fs::read_to_string(file.path())?, "second");
    fs::remove_dir_all(folder)
}

#[cfg(target_os = "linux")]
#[test]
fn folder_that_cannot_be_synced_is_no_failure() {
    assert!(File::open("/proc").and_then(|folder| folder.sync_all()).is_err());
    assert!(sync_folder(Path::new("/proc")).is_ok());
    assert!(sync_folder(Path::new("/proc/absent")).is_err());
}
