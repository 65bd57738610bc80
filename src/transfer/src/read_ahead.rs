//! Lists a volume and fetches its small files on a thread, while the caller processes the earlier entries.
//!
//! A round trip to the node costs more than reading a small file, so one round trip fetches a group of files. At most
//! two groups are in memory, and a group holds entries of only one batch of the listing.

use std::io;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::JoinHandle;

use crate::entry::{Entry, Kind};
use crate::reader::{Content, Reader};

/// Larger files are fetched when the caller reads them.
const SMALL_FILE_BYTES: u64 = 128 << 10;
/// The content at which a group is complete.
const GROUP_CONTENT_BYTES: u64 = 1 << 20;
/// The size of the requests at which a group is complete. They must fit in the socket's buffer, because no response is
/// read until all of them are sent.
const GROUP_REQUEST_BYTES: usize = 32 << 10;

/// Consecutive entries. An empty group ends the listing.
type Group = Vec<(Entry, Content)>;

/// The entries of one pass, with their content.
pub struct ReadAhead {
    current: std::vec::IntoIter<(Entry, Content)>,
    /// `None` after the end or an error.
    groups: Option<Receiver<io::Result<Group>>>,
    thread: Option<JoinHandle<()>>,
}

impl ReadAhead {
    /// Starts to list the current pass. Only the files for which `will_read` is true are fetched before they are read.
    pub fn start(reader: &Reader, will_read: impl Fn(&Entry) -> bool + Send + 'static) -> io::Result<ReadAhead> {
        let reader = reader.clone();
        let (sender, groups) = mpsc::sync_channel(0);
        let thread = std::thread::Builder::new().name("rk-read-ahead".to_owned()).spawn(move || {
            let last = send_groups(&reader, &will_read, &sender).map(|()| Group::new());
            drop(sender.send(last));
        })?;

        Ok(ReadAhead { current: Group::new().into_iter(), groups: Some(groups), thread: Some(thread) })
    }
}

impl Iterator for ReadAhead {
    type Item = io::Result<(Entry, Content)>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(file) = self.current.next() {
            return Some(Ok(file));
        }

        // A thread that has panicked must not look like the end of the volume.
        let groups = self.groups.take()?;
        let group = groups.recv().unwrap_or_else(|_| Err(io::Error::other("internal error: the listing has stopped")));
        match group {
            Ok(group) => self.current = group.into_iter(),
            Err(error) => return Some(Err(error)),
        }

        let file = self.current.next()?;
        self.groups = Some(groups);
        Some(Ok(file))
    }
}

impl Drop for ReadAhead {
    /// Waits for the thread, because its clone of the reader keeps the node's session open.
    fn drop(&mut self) {
        self.groups = None;
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Ends with the listing, or when the receiver is dropped.
fn send_groups(
    reader: &Reader,
    will_read: &dyn Fn(&Entry) -> bool,
    groups: &SyncSender<io::Result<Group>>,
) -> io::Result<()> {
    loop {
        let mut batch = reader.next_batch()?.into_iter();
        if batch.as_slice().is_empty() {
            return Ok(());
        }

        while !batch.as_slice().is_empty() {
            let group = fetch_group(reader, will_read, &mut batch)?;
            if groups.send(Ok(group)).is_err() {
                return Ok(());
            }
        }
    }
}

/// Takes the next group from `entries`, and fetches its small files.
fn fetch_group(
    reader: &Reader,
    will_read: &dyn Fn(&Entry) -> bool,
    entries: &mut dyn Iterator<Item = Entry>,
) -> io::Result<Group> {
    let mut group = Group::new();
    let mut requests = Vec::new();
    let mut requested = Vec::new();
    let mut content_bytes = 0;
    while content_bytes < GROUP_CONTENT_BYTES
        && requests.len() < GROUP_REQUEST_BYTES
        && let Some(entry) = entries.next()
    {
        let content = reader.open(&entry);
        if entry.kind == Kind::File && (1..=SMALL_FILE_BYTES).contains(&entry.size) && will_read(&entry) {
            content.put_request(&mut requests)?;
            requested.push(group.len());
            content_bytes += entry.size;
        }
        group.push((entry, content));
    }

    if !requested.is_empty() {
        reader.fetch(&requests, |input| requested.iter().try_for_each(|index| group[*index].1.receive(input)))?;
    }
    Ok(group)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{contents, random_tree, request, serve, work_dir};
    use crate::{Operation, Workload};
    use std::fs;
    use std::io::Read;
    use std::path::{Path, PathBuf};
    use std::time::Instant;

    struct NoPods;

    impl Workload for NoPods {
        fn is_running(&self) -> bool {
            false
        }

        fn run_pre_hooks(&mut self) -> io::Result<()> {
            Ok(())
        }

        fn run_post_hooks(&mut self) -> io::Result<()> {
            Ok(())
        }

        fn while_frozen(&mut self, work: &mut dyn FnMut(Option<Instant>) -> io::Result<()>) -> io::Result<u32> {
            work(None).map(|()| 0)
        }
    }

    /// An empty volume and its reader. Files that the test writes count as old.
    fn volume(top: &Path) -> (PathBuf, Reader) {
        let volume = top.join("volume");
        fs::create_dir(&volume).unwrap();

        let served = volume.clone();
        let work = work_dir(top);
        let connection = serve(move |session| {
            session.recent_seconds = -600;
            session.serve_reader(&served, &work, &mut NoPods)
        });
        (volume, Reader::new(connection, &request(Operation::Read)).unwrap())
    }

    fn read(file: io::Result<(Entry, Content)>) -> (Entry, Vec<u8>) {
        let (entry, mut content) = file.unwrap();
        let mut data = Vec::new();
        content.read_to_end(&mut data).unwrap();
        (entry, data)
    }

    #[test]
    fn returns_all_files_of_several_batches_and_groups() {
        let top = tempfile::tempdir().unwrap();
        let (volume, reader) = volume(top.path());
        random_tree(&volume, 3);
        for number in 0..1500 {
            fs::write(volume.join(format!("{number:0200}")), number.to_string().repeat(number)).unwrap();
        }

        let files = ReadAhead::start(&reader, |entry| entry.inode % 5 != 0).unwrap();
        assert!(files.map(read).eq(contents(&volume)));
        assert!(!reader.settle().unwrap().changed);
    }

    #[test]
    fn fetches_only_small_files_that_will_be_read_and_only_two_groups() {
        const SMALL: usize = 128 << 10;
        let top = tempfile::tempdir().unwrap();
        let (volume, reader) = volume(top.path());
        let mut sizes = vec![("a-large".to_owned(), SMALL + 1), ("b-unchanged".to_owned(), 1)];
        sizes.extend((10..30).map(|number| (format!("c-{number}"), SMALL)));
        let fill =
            |byte| sizes.iter().for_each(|(name, size)| fs::write(volume.join(name), vec![byte; *size]).unwrap());
        fill(1);

        let mut files = ReadAhead::start(&reader, |entry| entry.path != Path::new("b-unchanged")).unwrap();
        files.next().unwrap().unwrap();
        fill(2);

        let is_fetched_early: Vec<_> = files.map(|file| read(file).1.first() == Some(&1)).collect();
        assert_eq!(is_fetched_early[..2], [false; 2]);
        assert_eq!(is_fetched_early[2..10], [true; 8]);
        assert_eq!(is_fetched_early[18..], [false; 4]);
    }

    #[test]
    fn a_file_that_vanishes_before_it_is_fetched_is_empty_and_causes_a_second_pass() {
        let top = tempfile::tempdir().unwrap();
        let (volume, reader) = volume(top.path());
        for name in ["a", "b", "c"] {
            fs::write(volume.join(name), name).unwrap();
        }

        let remove_b = move |entry: &Entry| entry.path != Path::new("b") || fs::remove_file(volume.join("b")).is_ok();
        let data: Vec<_> = ReadAhead::start(&reader, remove_b).unwrap().map(|file| read(file).1).collect();
        assert_eq!(data, ["", "a", "", "c"].map(str::as_bytes));
        assert!(reader.settle().unwrap().changed);
    }

    #[test]
    fn a_failed_thread_is_an_error_and_not_the_end_of_the_listing() {
        let top = tempfile::tempdir().unwrap();
        let (volume, reader) = volume(top.path());
        fs::write(volume.join("file"), "data").unwrap();

        let mut files = ReadAhead::start(&reader, |_| unreachable!("the test ends this thread")).unwrap();
        assert!(files.next().unwrap().is_err());
        assert!(files.next().is_none());
    }
}
