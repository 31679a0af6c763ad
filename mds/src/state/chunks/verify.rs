//! The rules of [`Chunks`], and those that tie chunks to files and servers.

use super::Chunks;
use super::forks::Fork;
use super::record::Replicas;
use crate::state::cluster::Cluster;
use crate::state::namespace::{Body, Namespace};
use crate::state::snapshots::Snapshots;
use crate::state::verify::{ID_WAS_GIVEN, ROW_HAS_CHUNK, Report, require};
use wire::{ChunkId, FileId};

pub(in crate::state) fn verify(
    chunks: &Chunks,
    namespace: &Namespace,
    snapshots: &Snapshots,
    cluster: &Cluster,
    report: &mut Report,
) {
    let mut count = 0;
    for (chunk, record) in chunks.records.iter() {
        count += 1;
        require!(report, chunk < chunks.next_id(), ID_WAS_GIVEN, "chunk {chunk}");
        verify_set(chunk, &record.replicas, cluster, report);
        verify_file_has(namespace, record.file, record.index, chunk, report);
    }
    report.compare("the number of chunks follows from their records", [chunks.count()], [count]);
    verify_sharers(chunks, namespace, report);
    verify_files(chunks, namespace, report);
    verify_forks(chunks, namespace, report);
    verify_fragments(chunks, cluster, report);
    verify_unused(chunks, cluster, report);
    for chunk in chunks.losses.chunks() {
        require!(report, chunks.contains(chunk), ROW_HAS_CHUNK, "chunk {chunk} in the lost blocks");
    }
    for (chunk, _) in chunks.counts.iter() {
        require!(report, chunks.contains(chunk), ROW_HAS_CHUNK, "chunk {chunk} in the counts");
    }
    chunks.sharers.verify_widely_shared(|file| snapshots.policy_of(namespace, file), report);
    chunks.index.verify(&chunks.records, report);
    chunks.history.verify(&chunks.records, report);
    chunks.families.verify(&chunks.records, report);
    chunks.coded.verify(&chunks.records, report);
    let is_exclusive = |chunk| chunks.sole_file(chunk).is_some_and(|file| !snapshots.is_frozen(file));
    chunks.ancestry.verify(&chunks.records, &chunks.deletions, is_exclusive, report);
}

fn verify_set(chunk: ChunkId, replicas: &Replicas, cluster: &Cluster, report: &mut Report) {
    let is_sorted = replicas.as_copied().is_sorted_by_key(|(_, role)| role as u8);
    require!(
        report,
        is_sorted,
        "a set lists replicas in sync, then learners, then stale ones",
        "chunk {chunk}"
    );
    for (nth, (cs, _)) in replicas.iter().enumerate() {
        let is_first = replicas.iter().take(nth).all(|(other, _)| other != cs);
        require!(report, is_first, "a server has one replica of a chunk", "chunk {chunk} on CS#{cs}");
        // The set of a waiting chunk is that of the copy, whatever has become of its servers.
        let is_member = cluster.is_member(cs) || replicas.is_waiting();
        require!(report, is_member, "a replica is on a server of the cluster", "chunk {chunk} on CS#{cs}");
    }
}

fn verify_file_has(namespace: &Namespace, file: FileId, index: u32, chunk: ChunkId, report: &mut Report) {
    let has_it = namespace.runs_of(file).and_then(|runs| runs.get(index)) == Some(chunk);
    require!(
        report,
        has_it,
        "a chunk is in each file that it names",
        "chunk {chunk} at index {index} of file {file}"
    );
}

fn verify_sharers(chunks: &Chunks, namespace: &Namespace, report: &mut Report) {
    let mut count = 0;
    for (chunk, file) in chunks.sharers.iter() {
        count += 1;
        match chunks.get(chunk) {
            None => report.broken(ROW_HAS_CHUNK, format_args!("chunk {chunk} in the sharers")),
            Some(record) if record.file == file => {
                report.broken("a chunk names a file once", format_args!("chunk {chunk} of file {file}"))
            }
            Some(record) => verify_file_has(namespace, file, record.index, chunk, report),
        }
    }
    report.compare("the number of sharers follows from their rows", [chunks.sharer_count()], [count]);
}

fn verify_files(chunks: &Chunks, namespace: &Namespace, report: &mut Report) {
    for (file, inode) in namespace.inodes_from(FileId(0)) {
        let Body::File { chunks: runs, .. } = &inode.body else { continue };
        // A wrong run may stand for billions of chunks.
        for (index, chunk) in runs.range(0, u32::MAX).take(chunks.count() as usize + 1) {
            let names_it = chunks.get(chunk).is_some_and(|record| {
                record.index == index
                    && (record.file == file || chunks.sharers.contains((chunk, file), &chunks.records))
            });
            require!(
                report,
                names_it,
                "each chunk of a file exists, and names the file",
                "chunk {chunk} at index {index} of file {file}"
            );
        }
    }
}

fn verify_forks(chunks: &Chunks, namespace: &Namespace, report: &mut Report) {
    for (to, &Fork { file, index, from, .. }) in chunks.forks.iter() {
        require!(report, to < chunks.next_id(), ID_WAS_GIVEN, "fork {to}");
        require!(report, !chunks.contains(to), ID_IS_UNIQUE, "fork {to}");
        let shares_it =
            chunks.is_shared(from) && namespace.runs_of(file).and_then(|runs| runs.get(index)) == Some(from);
        require!(
            report,
            shares_it,
            "a fork is made for a file that shares its original",
            "fork {to} of chunk {from} for file {file}"
        );
    }
}

fn verify_fragments(chunks: &Chunks, cluster: &Cluster, report: &mut Report) {
    for (base, record) in chunks.coded.bases(ChunkId(0)) {
        for (cs, id) in record.copies(base) {
            require!(report, id < chunks.next_id(), ID_WAS_GIVEN, "fragment {id}");
            let is_unique =
                !chunks.contains(id) && chunks.coded.base_with(id).is_some_and(|(of, ..)| of == base);
            require!(report, is_unique, ID_IS_UNIQUE, "fragment {id}");
            require!(
                report,
                cluster.is_member(cs),
                "a fragment is on a server of the cluster",
                "fragment {id} on CS#{cs}"
            );
        }
    }
}

fn verify_unused(chunks: &Chunks, cluster: &Cluster, report: &mut Report) {
    for (cs, id) in chunks.deletions.iter() {
        require!(
            report,
            cluster.cs(cs).is_some(),
            "a deletion is for a known server",
            "chunk {id} on CS#{cs}"
        );
        let is_needed = chunks.is_on(cs, id)
            || chunks.coded.has_fragment(cs, id)
            || chunks.forks.is_asked_of(cs, id)
            || chunks.abandoned_chunk(id).is_some_and(|abandoned| abandoned.servers.contains(&cs));
        require!(report, !is_needed, "no server is to delete what it has to hold", "chunk {id} on CS#{cs}");
    }
    for chunk in chunks.abandoned.keys() {
        require!(report, !chunks.contains(*chunk), "an abandoned chunk is in no file", "chunk {chunk}");
    }
}

const ID_IS_UNIQUE: &str = "chunks, forks and fragments have different ids";
