//! The full state that two nodes exchange over a stream (push/pull).
//!
//! ```text
//! header  member record*  application state
//! ```
//!
//! [`State::begin`] decodes the header, [`Unchecked::check`] validates the member records in batches, and
//! [`State::next_member`] then returns the members one by one. The members of a received state stay encoded
//! until they are needed, so a 20 MiB state uses only 20 MiB of memory.
//!
//! The decoding functions return nested results. The outer error always means malformed input. The inner error is
//! a regular outcome: the peer's [`Refusal`], or a validation that has not finished yet.

use std::collections::VecDeque;
use std::mem::take;
use std::net::SocketAddr;

use bytes::{Buf, Bytes};

use super::message::Remembered;
pub use super::message::StateHeader;
use super::native::{DecodedResponse, SyncStep};
pub use super::refusal::Refusal;
use super::{Wire, WireError, hashicorp, native};
use crate::membership::versions::GroupVersions;
use crate::membership::{MemberState, Name, NodeId, Versions, canonical};

/// A node's encoded membership state, without the application state.
#[derive(Clone, Debug, PartialEq)]
pub struct OwnBytes {
    /// The header.
    pub header: StateHeader,
    /// The encoded members, starting with this node.
    pub members: Bytes,
}

/// A validated push/pull state from a peer. All of its member records have been checked.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    /// The header.
    pub header: StateHeader,
    /// The application's state.
    pub user: Bytes,
    /// The sender's request for only a part of the receiver's state, if there is one.
    question: Option<Question>,
    wire: Wire,
    /// All encoded member records.
    members: Bytes,
    /// The encoded member records that have not been read yet. Records that the receiver already knows are
    /// left out.
    unread: VecDeque<Bytes>,
    /// The sender's own member record, for wire formats that do not list the sender first.
    sender: Option<Box<Remembered>>,
    /// The member records that have the same name as the receiving node. Only the first few are kept.
    namesakes: Vec<Remembered>,
    /// For a join, the versions of the live members, except those with the receiving node's name.
    pub(crate) live_versions: GroupVersions,
    /// For a join, the first of those members that is [too old](Wire::is_too_old).
    pub(crate) too_old_member: Option<Name>,
}

/// A request for only part of the peer's membership state. The request is sent with a push/pull.
#[derive(Clone, Debug, PartialEq)]
pub enum Question {
    /// Lists the members that the sender already [knows](crate::sync::push_pull::known), and requests the
    /// records of all other members.
    Known(Bytes),
    /// Holds a [summary](crate::sync::differences::summary) of the sender's member table, and asks the peer
    /// to compare it with its own table.
    Summary(Bytes),
    /// The names of the members whose records the sender [wants](crate::sync::differences::wanted).
    Wanted(Bytes),
}

/// Limits how many records with this node's name are collected from a received push/pull state. A valid state
/// has at most one such record.
const MAX_NAMESAKES: usize = 4;

/// The space that is preallocated for an encoded header, in bytes.
const TYPICAL_HEADER_LEN: usize = 64;

/// The space that is preallocated for each encoded member record, in bytes.
const TYPICAL_RECORD_LEN: usize = 48;

/// A push/pull state that was received from a peer and is still being validated. Validation is incremental,
/// because the state can be large.
#[derive(Debug)]
pub struct Unchecked {
    state: State,
    /// The sender's address. Some wire formats do not identify the sender, so its member record is found by
    /// this address. Port 0 matches any port. `None` if there is no search, because the header names the sender
    /// or because several members have matched.
    sender_addr: Option<SocketAddr>,
    /// The byte offset of the next member record to validate.
    offset: usize,
    /// The byte offset at which the current sequence of unknown member records starts. A record is unknown if
    /// the receiver does not have its information yet.
    unknown_start: usize,
    /// The number of member records that have not been validated yet.
    remaining: u32,
}

impl Unchecked {
    fn new(wire: Wire, header: StateHeader, members: Bytes, user: Bytes) -> Self {
        let remaining = header.members;
        let state = State {
            header,
            user,
            question: None,
            wire,
            members,
            unread: VecDeque::new(),
            sender: None,
            namesakes: Vec::new(),
            live_versions: GroupVersions::default(),
            too_old_member: None,
        };
        Self { state, sender_addr: None, offset: 0, unknown_start: 0, remaining }
    }

    /// Returns the header.
    pub fn header(&self) -> &StateHeader {
        &self.state.header
    }

    /// Validates up to `max_records` more member records. `local_name` is the name of the receiving node.
    ///
    /// Returns the validated state once all records have been checked. If records remain, returns `self` as
    /// the inner `Err`, so that the caller can continue later.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the state is malformed.
    pub fn check(self, max_records: usize, local_name: &str) -> Result<Result<State, Self>, WireError> {
        self.check_unknown(max_records, local_name, |_| false)
    }

    /// Like [`check`](Self::check), but omits a member if `is_known` returns `true` for it. The record of
    /// such a member carries no new information.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the state is malformed.
    pub fn check_unknown(
        mut self,
        max_records: usize,
        local_name: &str,
        mut is_known: impl FnMut(&Remembered) -> bool,
    ) -> Result<Result<State, Self>, WireError> {
        let batch_len = max_records.min(self.remaining as usize);
        for _ in 0..batch_len {
            let record_start = self.offset;
            let (member, record_len) =
                self.state.wire.decode_remembered(&self.state.members[record_start..])?;
            self.offset += record_len;
            self.remaining -= 1;

            // A record that this library cannot represent stays in the sequence, and `next_member` skips it.
            let Some(member) = member else { continue };
            if is_known(&member) {
                // A known record ends the sequence of unknown records, and is not queued itself.
                self.queue_unknown_records(record_start);
            }

            // A known record may still be the sender's, or have this node's name.
            self.identify_sender(&member);
            if member.alive.id.name() != local_name {
                self.note_versions(&member);
            } else if self.state.namesakes.len() < MAX_NAMESAKES {
                self.state.namesakes.push(member);
            }
        }

        if self.remaining > 0 {
            return Ok(Err(self));
        }
        if self.offset < self.state.members.len() {
            return Err(WireError::Trailing);
        }
        self.queue_unknown_records(self.offset);
        Ok(Ok(self.state))
    }

    /// Queues the current sequence of unknown member records, which ends at byte offset `end`, for later
    /// reading. The next sequence starts at the next record to validate.
    fn queue_unknown_records(&mut self, end: usize) {
        if self.unknown_start < end {
            let records = self.state.members.slice(self.unknown_start..end);
            self.state.unread.push_back(records);
        }
        self.unknown_start = self.offset;
    }

    fn note_versions(&mut self, member: &Remembered) {
        // A member with invalid versions is never added to the table, so it cannot split the cluster.
        if self.state.header.join && member.state == MemberState::Alive && member.alive.versions.is_sound() {
            self.state.live_versions.add(member.alive.versions);
            if self.state.wire.is_too_old(member.alive.versions) {
                self.state.too_old_member.get_or_insert_with(|| member.alive.id.shared_name().clone());
            }
        }
    }

    /// Records `member` as the sender of this state if the member's address matches the sender's address. If
    /// several members match, the sender stays unknown.
    fn identify_sender(&mut self, member: &Remembered) {
        let Some(sender_addr) = self.sender_addr else { return };
        let addr = canonical(member.alive.addr);
        let is_match =
            if sender_addr.port() == 0 { addr.ip() == sender_addr.ip() } else { addr == sender_addr };
        if !is_match || member.state != MemberState::Alive {
            return;
        }

        let State { header, sender, .. } = &mut self.state;
        if sender.is_none() {
            header.from = member.alive.id.clone();
            header.versions = member.alive.versions;
            *sender = Some(Box::new(member.clone()));
        } else {
            // This is the second match, so forget the first one and stop searching.
            header.from = NodeId::anybody();
            header.versions = Versions::UNKNOWN;
            *sender = None;
            self.sender_addr = None;
        }
    }
}

impl State {
    /// Encodes a push/pull state and fills in the length fields of its header. `members` must start with the
    /// sender's own record, and `user` is the application state.
    pub fn encode(
        mut header: StateHeader,
        members: impl ExactSizeIterator<Item = Remembered>,
        user: &[u8],
    ) -> Bytes {
        header.members = saturating_u32(members.len());
        header.user_len = saturating_u32(user.len());

        let mut out =
            Vec::with_capacity(TYPICAL_HEADER_LEN + TYPICAL_RECORD_LEN * members.len() + user.len());
        native::encode_reply(&Ok(header), &mut out);
        for member in members {
            native::encode_remembered(&member, &mut out);
        }
        out.extend_from_slice(user);
        out.into()
    }

    /// Encodes only the header of a push/pull state. The header must be followed by the encoded members and
    /// then by an application state of `user_len` bytes.
    pub fn head(header: &StateHeader, user_len: usize) -> Vec<u8> {
        let header = StateHeader { user_len: saturating_u32(user_len), ..header.clone() };
        let mut out = Vec::with_capacity(TYPICAL_HEADER_LEN);
        native::encode_reply(&Ok(header), &mut out);
        out
    }

    /// Encodes a state that includes a [`Question`]. Returns three buffers, which must be sent in order: the header,
    /// the members, and the question, which takes the position of the application state.
    ///
    /// Only [`Question::Wanted`] includes the application state.
    pub fn asking(local: OwnBytes, question: Question, user: &[u8]) -> [Bytes; 3] {
        let OwnBytes { header, members } = local;
        let (step, tail) = match question {
            // This question is marked by `tentative` without `join`, and the other two by a `SyncStep`.
            Question::Known(known) => {
                let header = StateHeader { join: false, tentative: true, ..header };
                return [Self::head(&header, known.len()).into(), members, known];
            }
            Question::Summary(summary) => (SyncStep::Summary, summary),
            Question::Wanted(names) => {
                let names_len = (names.len() as u32).to_le_bytes();
                let tail = [&names_len, &names[..], user].concat();
                (SyncStep::Wanted, tail.into())
            }
        };

        let header = StateHeader { user_len: saturating_u32(tail.len()), ..header };
        let mut encoded_header = Vec::with_capacity(TYPICAL_HEADER_LEN);
        native::encode_response_with_step(&Ok(header), Some(step), &mut encoded_header);
        [encoded_header.into(), members, tail]
    }

    /// Like [`head`](Self::head), but in the given wire format.
    pub fn head_on(wire: Wire, header: &StateHeader, user_len: usize) -> Vec<u8> {
        match wire {
            Wire::Native => Self::head(header, user_len),
            Wire::HashiCorp => {
                hashicorp::encode_state_header(header.members, saturating_u32(user_len), header.join)
            }
        }
    }

    /// Encodes a response that rejects a push/pull, in the given wire format.
    pub fn refuse_on(wire: Wire, refusal: Refusal) -> Bytes {
        match wire {
            Wire::Native => Self::refuse(refusal),
            Wire::HashiCorp => hashicorp::error(&refusal.to_string()).into(),
        }
    }

    /// Encodes a response that rejects a push/pull, in the native format.
    pub fn refuse(refusal: Refusal) -> Bytes {
        let mut out = Vec::new();
        native::encode_reply(&Err(refusal), &mut out);
        out.into()
    }

    /// Decodes and validates a push/pull message, which holds either the peer's state or its refusal.
    /// `local_name` is the name of the receiving node.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the input is malformed.
    pub fn decode(bytes: Bytes, local_name: &str) -> Result<Result<Self, Refusal>, WireError> {
        let unchecked = match Self::begin(bytes)? {
            Ok(unchecked) => unchecked,
            Err(refusal) => return Ok(Err(refusal)),
        };

        match unchecked.check(usize::MAX, local_name)? {
            Ok(state) => Ok(Ok(state)),
            // Unreachable, because the batch has no limit.
            Err(_unfinished) => Ok(Err(Refusal::Wire)),
        }
    }

    /// Decodes the start of a push/pull message. The message begins with either the peer's refusal or the
    /// header of the peer's state. The member records are not validated yet.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the input is malformed.
    pub fn begin(bytes: Bytes) -> Result<Result<Unchecked, Refusal>, WireError> {
        let DecodedResponse { response, step, consumed: header_len } =
            native::decode_response_with_step(&bytes)?;
        let mut header = match response {
            Ok(header) => header,
            // Nothing may follow a refusal.
            Err(_) if header_len < bytes.len() => return Err(WireError::Trailing),
            Err(refusal) => return Ok(Err(refusal)),
        };
        let (members, mut user) = split_body(&bytes, header_len, header.user_len)?;

        // A question replaces or precedes the application state.
        let question = match step {
            Some(SyncStep::Summary) => Some(Question::Summary(take(&mut user))),
            Some(SyncStep::Wanted) => Some(Question::Wanted(split_wanted_names(&mut user)?)),
            // Here `tentative` only marks the question (see `asking`), so the flag is cleared.
            None if header.tentative && !header.join => {
                header.tentative = false;
                Some(Question::Known(take(&mut user)))
            }
            None => None,
        };
        // The length on the wire has included the question.
        header.user_len = user.len() as u32;

        let mut unchecked = Unchecked::new(Wire::Native, header, members, user);
        unchecked.state.question = question;
        Ok(Ok(unchecked))
    }

    /// Like [`begin`](Self::begin), but in the given wire format. `sender_addr` has port 0 if only the
    /// sender's host is known.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the input is malformed.
    pub fn begin_on(
        wire: Wire,
        bytes: Bytes,
        sender_addr: SocketAddr,
    ) -> Result<Result<Unchecked, Refusal>, WireError> {
        if wire == Wire::Native {
            return Self::begin(bytes);
        }

        let (received, header_len) = match hashicorp::decode_state_header(&bytes)? {
            Ok(decoded) => decoded,
            Err(reason) => {
                // This library sends the whole text of a veto, for the log of HashiCorp's memberlist.
                let reason = reason.strip_prefix("vetoed: ").unwrap_or(reason);
                return Ok(Err(Refusal::vetoed_by_peer(reason)));
            }
        };
        let (members, user) = split_body(&bytes, header_len, received.user_state_len)?;

        // The sender and its versions are filled in when validation finds the sender's record.
        let header = StateHeader {
            from: NodeId::anybody(),
            versions: Versions::UNKNOWN,
            join: received.join,
            tentative: false,
            members: received.nodes,
            user_len: received.user_state_len,
        };
        let mut unchecked = Unchecked::new(wire, header, members, user);
        unchecked.sender_addr = Some(canonical(sender_addr));
        Ok(Ok(unchecked))
    }

    /// Returns the list of members that the sender already [knows](crate::sync::push_pull::known). The sender
    /// includes this list to request only the members that it is missing. Returns `None` if the sender made
    /// no such request.
    pub fn known(&self) -> Option<&[u8]> {
        if let Some(Question::Known(known)) = &self.question { Some(known) } else { None }
    }

    /// Returns the sender's request for a partial membership state, if this push/pull includes such a
    /// request.
    pub fn question(&self) -> Option<&Question> {
        self.question.as_ref()
    }

    /// Returns the member records in this state that have the same name as the receiving node.
    pub fn namesakes(&self) -> &[Remembered] {
        &self.namesakes
    }

    /// Returns the sender's own record. With the HashiCorp format, returns `None` if the sender cannot be
    /// identified.
    ///
    /// # Errors
    /// Returns [`WireError::Malformed`] if a native state does not start with the sender.
    pub fn sender(&self) -> Result<Option<Remembered>, WireError> {
        if self.wire == Wire::HashiCorp {
            return Ok(self.sender.as_deref().cloned());
        }
        let (first, _) = native::decode_remembered(&self.members)?;
        if first.alive.id == self.header.from { Ok(Some(first)) } else { Err(WireError::Malformed) }
    }

    /// Returns the encoded size of the unread members, in bytes.
    pub fn len(&self) -> usize {
        self.unread.iter().map(Bytes::len).sum()
    }

    /// Decodes and returns the next unread member.
    pub fn next_member(&mut self) -> Option<Remembered> {
        loop {
            let records = self.unread.front_mut()?;
            let (member, record_len) = self.wire.decode_remembered(records).ok()?;
            records.advance(record_len);
            if records.is_empty() {
                self.unread.pop_front();
            }

            // Skip the records that this library cannot represent.
            if member.is_some() {
                return member;
            }
        }
    }

    /// Returns whether all members have been read.
    pub fn is_empty(&self) -> bool {
        self.unread.is_empty()
    }
}

/// Splits the bytes after the header into the member records and the last `user_len` bytes, which hold the
/// application state.
fn split_body(bytes: &Bytes, header_len: usize, user_len: u32) -> Result<(Bytes, Bytes), WireError> {
    let user_start = bytes.len().checked_sub(user_len as usize).ok_or(WireError::Truncated)?;
    if user_start < header_len {
        return Err(WireError::Truncated);
    }
    Ok((bytes.slice(header_len..user_start), bytes.slice(user_start..)))
}

/// Removes the length-prefixed names of a [`Question::Wanted`] from the start of `bytes`, and returns them.
fn split_wanted_names(bytes: &mut Bytes) -> Result<Bytes, WireError> {
    let len = bytes.try_get_u32_le().map_err(|_| WireError::Truncated)? as usize;
    if len > bytes.len() {
        return Err(WireError::Truncated);
    }
    Ok(bytes.split_to(len))
}

fn saturating_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::membership::Member;
    use crate::wire::message::Alive;

    fn header() -> StateHeader {
        StateHeader {
            from: NodeId::new("a", 3),
            versions: Versions::CURRENT,
            join: true,
            tentative: false,
            members: 0,
            user_len: 0,
        }
    }

    /// Returns a member that is alive if `index` is even, and has left otherwise.
    fn member(index: usize) -> Remembered {
        let id = NodeId::new(format!("n{index}"), 1);
        let member = Member::new(id, ([10, 0, 0, 1], 7946).into(), 1, Instant::now());
        let alive = Alive { meta: Bytes::from_static(b"meta"), ..Alive::of(&member) };
        Remembered { alive, state: [MemberState::Alive, MemberState::Left][index % 2] }
    }

    #[test]
    fn a_state_survives_the_wire() {
        let bytes = State::encode(header(), (0..100).map(member), b"user");
        let mut state = State::decode(bytes, "me").unwrap().unwrap();
        assert_eq!((state.header.members, &state.user[..], state.header.join), (100, &b"user"[..], true));
        for i in 0..100 {
            assert_eq!(state.next_member(), Some(member(i)));
        }
        assert!(state.is_empty() && state.next_member().is_none());
    }

    #[test]
    fn members_that_the_reader_knows_are_checked_and_left_out() {
        let bytes = State::encode(header(), (0..100).map(member), b"");
        for known in [vec![], vec![0], vec![0, 1, 2, 50, 99], vec![99], (0..100).collect()] {
            let mut unchecked = State::begin(bytes.clone()).unwrap().unwrap();
            let is_known = |m: &Remembered| known.iter().any(|i| *m == member(*i));
            let mut state = loop {
                match unchecked.check_unknown(7, "n2", is_known).unwrap() {
                    Ok(state) => break state,
                    Err(rest) => unchecked = rest,
                }
            };
            assert_eq!(state.namesakes(), [member(2)], "collected even if known");
            let unknown = (0..100).filter(|i| !known.contains(i)).map(member);
            assert!(std::iter::from_fn(|| state.next_member()).eq(unknown), "{known:?}");
            assert_eq!((state.is_empty(), state.len()), (true, 0));
        }
    }

    #[test]
    fn join_flags_round_trip() {
        for (join, tentative) in [(false, false), (true, false), (true, true)] {
            let header = StateHeader { join, tentative, ..header() };
            let read = State::decode(State::head(&header, 0).into(), "me").unwrap().unwrap();
            assert_eq!((read.header.join, read.header.tentative), (join, tentative));
        }
    }

    #[test]
    fn a_node_that_asks_for_the_rest_lists_what_it_knows() {
        let own = OwnBytes { header: header(), members: Bytes::new() };
        let bytes = State::asking(own, Question::Known(Bytes::from_static(b"list")), &[]).concat();
        let read = State::decode(bytes.into(), "me").unwrap().unwrap();
        assert_eq!((read.known(), &read.user[..]), (Some(&b"list"[..]), &b""[..]));
        assert_eq!((read.header.join, read.header.tentative), (false, false));
        let plain =
            State::decode(State::encode(header(), std::iter::empty(), b"user"), "me").unwrap().unwrap();
        assert_eq!((plain.known(), &plain.user[..]), (None, &b"user"[..]));
    }

    #[test]
    fn question_round_trips_and_truncation_is_rejected() {
        let (own, list) = (OwnBytes { header: header(), members: Bytes::new() }, Bytes::from_static(b"list"));
        for (question, user) in [
            (Question::Known(list.clone()), &b""[..]),
            (Question::Summary(list.clone()), b""),
            (Question::Wanted(list), b"user"),
            (Question::Wanted(Bytes::new()), b""),
        ] {
            let bytes = Bytes::from(State::asking(own.clone(), question.clone(), user).concat());
            let read = State::decode(bytes.clone(), "me").unwrap().unwrap();
            assert_eq!((read.question(), &read.user[..]), (Some(&question), user));
            assert_eq!((read.header.join, read.header.tentative), (false, false));
            assert!((0..bytes.len()).all(|cut| State::decode(bytes.slice(..cut), "me").is_err()));
        }
        let [head, ..] = State::asking(own, Question::Wanted(Bytes::new()), b"");
        let too_long = [&head[..], &1_u32.to_le_bytes()].concat();
        assert_eq!(State::decode(too_long.into(), "me"), Err(WireError::Truncated));
    }

    #[test]
    fn a_claimed_number_of_members_reserves_nothing() {
        let mut out = Vec::new();
        let lying = StateHeader { members: u32::MAX, ..header() };
        native::encode_reply(&Ok(lying), &mut out);
        assert!(out.len() < 40);
        let Ok(Ok(begun)) = State::begin(out.clone().into()) else { panic!("the header is valid") };
        assert_eq!(begun.state.namesakes.capacity(), 0);
        assert_eq!(State::decode(out.into(), "me"), Err(WireError::Truncated));
    }

    #[test]
    fn members_with_the_readers_name_are_kept_up_to_a_few() {
        let bytes = State::encode(header(), (0..100).map(|_| member(7)), b"");
        let mut state = State::decode(bytes, "n7").unwrap().unwrap();
        assert_eq!(state.namesakes(), vec![member(7); MAX_NAMESAKES]);
        assert_eq!(std::iter::from_fn(|| state.next_member()).count(), 100);
    }

    #[test]
    fn a_state_that_is_cut_or_has_more_bytes_than_it_says_is_refused() {
        let bytes = State::encode(header(), (0..3).map(member), b"user");
        for cut in 0..bytes.len() {
            assert!(State::decode(bytes.slice(..cut), "me").is_err(), "{cut}");
        }
        let longer = [&bytes[..], b"x"].concat();
        assert!(State::decode(longer.into(), "me").is_err());
    }

    #[test]
    fn a_refusal_says_why() {
        for refusal in
            [Refusal::Label, Refusal::NameTaken, Refusal::Version, Refusal::Vetoed("no guests".into())]
        {
            assert_eq!(State::decode(State::refuse(refusal.clone()), "me"), Ok(Err(refusal)));
        }
        let noisy = State::decode(State::refuse(Refusal::Vetoed("a\u{1b}[2Jb".repeat(500))), "me").unwrap();
        assert!(matches!(noisy, Err(Refusal::Vetoed(text)) if text.len() <= 200 && !text.contains('\u{1b}')));
    }
}
