//! Lets the programs load on kernels without type information of their own, such as Raspberry Pi OS'.
//!
//! The verifier must know which argument of a global function is the context. It compares the
//! argument's type with the kernel's BTF, or, since Linux 6.8, goes by the tag `arg:ctx` on a `void *`.
//! Rust cannot write such tags, so they are added here. Documentation/bpf/btf.rst has the format.

use object::{
    LittleEndian as Le, Object, ObjectSection, elf::SectionHeader64, read::elf::ElfFile64,
};

const CONTEXTS: [&[u8]; 3] = [b"xdp_md\0", b"__sk_buff\0", b"bpf_sock_addr\0"];
const TAG: &[u8] = b"arg:ctx\0";

const POINTER: u32 = 2;
const FUNCTION: u32 = 12;
const DECLARATION_TAG: u32 = 17;

/// The object with such tags; none where it cannot be read.
pub(super) fn tag_contexts(object: &[u8]) -> Option<Vec<u8>> {
    let elf = ElfFile64::<Le>::parse(object).ok()?;
    let section = elf.section_by_name(".BTF")?;
    let btf = tagged(section.data().ok()?)?;
    // The section has grown, so it moves to the end.
    let mut object = object.to_vec();
    object.resize(object.len().next_multiple_of(8), 0);
    let mut header: SectionHeader64<Le> = *section.elf_section_header();
    header.sh_offset.set(Le, object.len() as u64);
    header.sh_size.set(Le, btf.len() as u64);
    let header = object::bytes_of(&header);
    let at = elf.elf_header().e_shoff.get(Le) as usize + section.index().0 * header.len();
    object
        .get_mut(at..at + header.len())?
        .copy_from_slice(header);
    object.extend(btf);
    Some(object)
}

fn tagged(btf: &[u8]) -> Option<Vec<u8>> {
    let words = btf.as_chunks().0.iter().map(|it| u32::from_le_bytes(*it));
    let words: Vec<u32> = words.collect();
    let [magic, 24, 0, length, names_at, names_length, ref rest @ ..] = words[..] else {
        return None;
    };
    let names = btf
        .get(24 + names_at as usize..)?
        .get(..names_length as usize)?;
    let types = types(rest.get(..length as usize / 4)?)?;
    let by_id = |id: u32| types.get(id.checked_sub(1)? as usize).copied();
    let is_context = |it: &[u32]| {
        let name = by_id(it[2]).and_then(|target| names.get(target[0] as usize..));
        kind(it) == POINTER
            && name.is_some_and(|name| CONTEXTS.iter().any(|it| name.starts_with(it)))
    };
    let (mut all, mut tags) = (Vec::new(), Vec::new());
    for (id, &it) in (1..).zip(&types) {
        match is_context(it) {
            true => all.extend([it[0], it[1], 0]),
            false => all.extend(it),
        }
        // The type of the first parameter of its prototype.
        let first = || by_id(*by_id(it[2])?.get(4)?);
        if kind(it) == FUNCTION && first().is_some_and(is_context) {
            tags.extend([names_length, DECLARATION_TAG << 24, id, 0]);
        }
    }
    all.append(&mut tags);
    let length = 4 * all.len() as u32;
    let header = [
        magic,
        24,
        0,
        length,
        length,
        names_length + TAG.len() as u32,
    ];
    let bytes = header.into_iter().chain(all).flat_map(u32::to_le_bytes);
    Some(bytes.chain([names, TAG].concat()).collect())
}

/// The words of each type: name, kind and count, size or target, and what the kind adds.
fn types(mut words: &[u32]) -> Option<Vec<&[u32]>> {
    let mut types = Vec::new();
    while let [_, info, ..] = words {
        let count = *info as usize & 0xffff;
        let more = match kind(words) {
            // INT, VAR, DECL_TAG
            1 | 14 | 17 => 1,
            // ARRAY
            3 => 3,
            // ENUM, FUNC_PROTO
            6 | 13 => 2 * count,
            // STRUCT, UNION, DATASEC, ENUM64
            4 | 5 | 15 | 19 => 3 * count,
            _ => 0,
        };
        types.push(words.split_off(..3 + more)?);
    }
    Some(types)
}

fn kind(words: &[u32]) -> u32 {
    words[1] >> 24 & 0x1f
}
