//! [`Namespace`] in a snapshot of the state.

use super::Namespace;
use super::inode::Inode;
use crate::state::format::{Block, Counters, Order, ROWS, Sections, of_map, of_set, of_table, once};

pub(in crate::state) fn from_head(counters: &Counters) -> Namespace {
    Namespace { next_file: counters.next_file, ..Namespace::default() }
}

pub(in crate::state) fn load(namespace: &mut Namespace, block: Block) {
    match block {
        Block::Inodes(rows) => rows.into_iter().for_each(|(file, inode)| namespace.put(file, inode)),
        Block::Names(rows) => {
            namespace.names.extend(rows.into_iter().map(|(directory, name, file)| ((directory, name), file)))
        }
        Block::Links(rows) => namespace.links.load(rows),
        Block::Spaces(rows) => namespace.spaces.extend(rows),
        Block::Flags(rows) => namespace.flags.extend(rows),
        Block::Properties(rows) => {
            rows.iter().for_each(|(file, name, value)| namespace.properties.set(*file, name, Some(value)))
        }
        Block::Trash(rows) => {
            rows.into_iter().for_each(|(file, record)| namespace.trash.insert(file, record))
        }
        Block::DefaultReplicas(normal) => namespace.default_replicas = normal,
        Block::Reclaiming(rows) => namespace.reclaiming.extend(rows),
        _ => unreachable!("the block is of another part"),
    }
}

pub(in crate::state) fn write(namespace: &Namespace, counters: &mut Counters, sections: &mut Sections) {
    let Namespace {
        inodes,
        next_file,
        names,
        name_index: _,
        spaces,
        links,
        flags,
        properties,
        marks: _,
        trash,
        reclaiming,
        default_replicas,
        labels: _,
        rules: _,
    } = namespace.clone();
    counters.next_file = next_file;
    sections.add(Order::Inodes, of_table(inodes, Inode::long_bytes, Block::Inodes));
    sections.add(
        Order::Names,
        of_map(names, ROWS, |(directory, name), file| (*directory, name.clone(), *file), Block::Names),
    );
    sections.add(Order::Space, of_map(spaces, ROWS, |file, space| (*file, *space), Block::Spaces));
    sections.add(Order::Flags, of_map(flags, ROWS, |file, flags| (*file, *flags), Block::Flags));
    sections.add(Order::Reclaiming, of_set(reclaiming, Block::Reclaiming));
    if default_replicas > 0 {
        sections.add(Order::DefaultReplicas, once(Block::DefaultReplicas(default_replicas)));
    }
    links.write(sections);
    properties.write(sections);
    trash.write(sections);
}
