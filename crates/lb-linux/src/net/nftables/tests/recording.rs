//! Replays what a kernel with the rules of a file in `rules/` has answered to the tracer.
//!
//! A test that asks something new needs a new recording. As root, on a little-endian machine with nftables, iptables
//! and Python, `NARU_RECORD_RULES=1 cargo test -p lb-linux nftables::tests` writes all of them. Each is made in a
//! network namespace of its own.
//!
//! A line of a recording has a netlink request or the name of a legacy table, a colon, and the answers in hexadecimal.
//! `(n)` stands for n zero bytes.

use std::{
    cell::RefCell, collections::BTreeMap, env, fs, io, ops::ControlFlow, path::PathBuf,
    process::Command, thread,
};

use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterProtoFamily, nftables::NfTablesMessage,
};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_core::NetlinkSerializable;

use crate::net::{
    netfilter::{self, Attributes},
    nftables::{FilterTracer, LegacyTable},
};

/// The recorded answer to a request for a set element that does not exist.
const NOT_FOUND: &str = "ENOENT";

thread_local! {
    static ANSWERS_BY_REQUEST: RefCell<BTreeMap<String, String>> = RefCell::default();
}

/// Calls `check` with a tracer for the rules that `program` loads from `file`.
pub(super) fn check_rules(program: &str, file: &str, check: impl FnOnce(&mut FilterTracer) + Send) {
    let stem = file.split('.').next().unwrap();
    let path = locate(&format!(
        "recordings/{stem}.{}",
        program.trim_end_matches("-restore")
    ));
    let is_legacy = program.contains("legacy");
    let run = || {
        let recorded = match is_recording() {
            true => load_rules(program, file, is_legacy),
            false => fs::read_to_string(&path).unwrap(),
        };
        let lines = recorded.lines().map(|line| line.split_once(':').unwrap());
        // Encoding the bytes again shortens the zeros of a new dump.
        let lines = lines.map(|(request, answers)| match is_legacy {
            true => (request.to_owned(), encode(&decode(answers.trim()))),
            false => (request.to_owned(), answers.trim().to_owned()),
        });
        let lines = BTreeMap::from_iter(lines);
        let tables = Vec::from_iter(lines.iter().filter(|_| is_legacy).map(parse_legacy_table));
        ANSWERS_BY_REQUEST.set(lines);
        check(&mut FilterTracer::open(!is_legacy, &tables).unwrap());
        if is_recording() {
            let lines = ANSWERS_BY_REQUEST.take().into_iter();
            let lines = lines.map(|(request, answers)| {
                format!("{request}: {answers}").trim_end().to_owned() + "\n"
            });
            fs::write(&path, String::from_iter(lines)).unwrap();
        }
    };
    // The network namespace of a recording ends with this thread.
    thread::scope(|scope| {
        let named = thread::Builder::new().name(format!("{program} {file}"));
        named.spawn_scoped(scope, run).unwrap();
    });
}

/// Stands in for [`netfilter::send_netfilter_request`].
pub(in crate::net::nftables) fn send_netfilter_request(
    request: NfTablesMessage,
    flags: u16,
    family: NetfilterProtoFamily,
    mut visit: impl FnMut(NetfilterProtoFamily, Attributes<'_>) -> ControlFlow<()>,
) -> io::Result<()> {
    let message = NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), request.clone());
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let key = format!("{:x} {flags:x} {}", message.message_type(), encode(&bytes));
    if is_recording() {
        let answers = ask_kernel(request, flags, family);
        ANSWERS_BY_REQUEST.with_borrow_mut(|recorded| recorded.insert(key.clone(), answers));
    }
    // An error would not fail the test, because the tracer tolerates a set that it cannot query.
    let answers = ANSWERS_BY_REQUEST.with_borrow(|recorded| recorded.get(&key).cloned());
    let answers = answers.unwrap_or_else(|| panic!("record the rules again, for {message:?}"));
    if answers == NOT_FOUND {
        return Err(io::ErrorKind::NotFound.into());
    }
    for answer in answers.split_whitespace().map(decode) {
        if visit(answer[0].into(), Attributes(&answer[1..])).is_break() {
            break;
        }
    }
    Ok(())
}

/// Returns the kernel's answers, each as its family and its attributes.
fn ask_kernel(request: NfTablesMessage, flags: u16, family: NetfilterProtoFamily) -> String {
    let mut answers = Vec::new();
    let result = netfilter::send_netfilter_request(request, flags, family, |family, attributes| {
        answers.push(encode(&[&[family.into()], attributes.0].concat()));
        ControlFlow::Continue(())
    });
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => NOT_FOUND.to_owned(),
        result => result.map(|()| answers.join(" ")).unwrap(),
    }
}

/// Moves this thread to a new network namespace, and loads the rules there. Returns the lines of the legacy tables.
fn load_rules(program: &str, file: &str, is_legacy: bool) -> String {
    unshare(CloneFlags::CLONE_NEWNET).expect("recording needs root");
    let run = |command: &mut Command| {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{command:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let option = (program == "nft").then_some("-f");
    run(Command::new(program)
        .args(option)
        .arg(locate("rules").join(file)));
    match is_legacy {
        true => run(Command::new("python3").arg(locate("dump_legacy_tables.py"))),
        false => String::new(),
    }
}

fn parse_legacy_table((head, entries): (&String, &String)) -> LegacyTable {
    let [version, name, hooks] = Vec::from_iter(head.split(' ')).try_into().unwrap();
    let hooks = hooks.split(',').map(|hook| hook.split_once('=').unwrap());
    let hooks = hooks.map(|(offset, hook)| (offset.parse().unwrap(), hook.parse().unwrap()));
    LegacyTable {
        name: name.to_owned(),
        is_ipv6: version == "ip6",
        hook_by_offset: hooks.collect(),
        entries: decode(entries),
    }
}

fn is_recording() -> bool {
    env::var_os("NARU_RECORD_RULES").is_some()
}

fn locate(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "src/net/nftables/tests", name]
        .iter()
        .collect()
}

fn encode(bytes: &[u8]) -> String {
    let runs = bytes.chunk_by(|left, right| left | right == 0);
    runs.map(|run| match run {
        [byte] => format!("{byte:02x}"),
        zeros => format!("({})", zeros.len()),
    })
    .collect()
}

fn decode(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (index, part) in text.split(['(', ')']).enumerate() {
        if index % 2 == 1 {
            bytes.resize(bytes.len() + part.parse::<usize>().unwrap(), 0);
        } else {
            let starts = (0..part.len()).step_by(2);
            bytes.extend(
                starts.map(|start| u8::from_str_radix(&part[start..start + 2], 16).unwrap()),
            );
        }
    }
    bytes
}
