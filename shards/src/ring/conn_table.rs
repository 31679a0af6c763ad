//! A loop's connections by their ids, without hashing: the low bits of an id are its index.
//!
//! Ids grow, and skip those whose slot is taken. Ids with different slots still have different ones when the table has
//! doubled.

use base::ConnId;

const FIRST_SLOTS: usize = 16;

pub(super) struct ConnTable<T> {
    /// A power of two, of which at most half are taken.
    slots: Vec<Option<(ConnId, Box<T>)>>,
    count: usize,
    last_id: ConnId,
}

impl<T> ConnTable<T> {
    pub fn new() -> Self {
        ConnTable { slots: (0..FIRST_SLOTS).map(|_| None).collect(), count: 0, last_id: ConnId(0) }
    }

    #[inline]
    fn index(&self, conn: ConnId) -> usize {
        conn.0 as usize & (self.slots.len() - 1)
    }

    /// An id above all earlier ones.
    pub fn new_id(&mut self) -> ConnId {
        loop {
            self.last_id.0 += 1;
            if self.slots[self.index(self.last_id)].is_none() {
                return self.last_id;
            }
        }
    }

    pub fn insert(&mut self, value: T) -> ConnId {
        self.count += 1;
        if self.count * 2 > self.slots.len() {
            let doubled = (0..self.slots.len() * 2).map(|_| None).collect();
            for (conn, value) in std::mem::replace(&mut self.slots, doubled).into_iter().flatten() {
                self.place(conn, value);
            }
        }
        let conn = self.new_id();
        self.place(conn, Box::new(value));
        conn
    }

    fn place(&mut self, conn: ConnId, value: Box<T>) {
        let index = self.index(conn);
        assert!(self.slots[index].is_none(), "two connections have one slot");
        self.slots[index] = Some((conn, value));
    }

    #[inline]
    pub fn get(&self, conn: ConnId) -> Option<&T> {
        let (id, value) = self.slots[self.index(conn)].as_ref()?;
        (*id == conn).then_some(value)
    }

    #[inline]
    pub fn get_mut(&mut self, conn: ConnId) -> Option<&mut T> {
        let index = self.index(conn);
        let (id, value) = self.slots[index].as_mut()?;
        (*id == conn).then_some(value)
    }

    pub fn remove(&mut self, conn: ConnId) {
        let index = self.index(conn);
        if self.slots[index].take_if(|(id, _)| *id == conn).is_some() {
            self.count -= 1;
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (ConnId, &T)> {
        self.slots.iter().flatten().map(|(conn, value)| (*conn, &**value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_finds_only_its_own_connection_while_others_come_and_go() {
        let mut table = ConnTable::new();
        let mut ids = Vec::new();
        for number in 0..1000 {
            ids.push(table.insert(number));
            if number % 7 != 0 {
                table.remove(ids[number]);
            }
        }
        assert!(ids.is_sorted_by(|a, b| a < b));
        for (number, conn) in ids.into_iter().enumerate() {
            let expected = (number % 7 == 0).then_some(number);
            assert_eq!(table.get(conn).copied(), expected);
            assert_eq!(table.get_mut(conn).copied(), expected);
            table.remove(conn);
        }
        assert_eq!((table.iter().count(), table.slots.len()), (0, 512));
    }
}
