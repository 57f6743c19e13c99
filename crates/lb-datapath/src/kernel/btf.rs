//! Patches the object's BTF, which sizes its maps and lets the programs load on kernels built without BTF,
//! such as that of Raspberry Pi OS. Also finds the fields of a structure in a kernel that has BTF.
//!
//! The verifier must know which argument of a global function is the context. It either compares
//! the argument's type with the kernel's BTF or, since Linux 6.8, accepts a `void *` with the tag
//! `arg:ctx`. Rust cannot emit such tags, so this module adds them. The format is described in the
//! kernel's Documentation/bpf/btf.rst.

use std::collections::BTreeSet;

use object::{
    LittleEndian as Le, Object, ObjectSection, elf::SectionHeader64, read::elf::ElfFile64,
};

const CONTEXT_TYPE_NAMES: [&[u8]; 3] = [b"xdp_md\0", b"__sk_buff\0", b"bpf_sock_addr\0"];
const CONTEXT_TAG: &[u8] = b"arg:ctx\0";

const BTF_MAGIC_AND_VERSION: u32 = 0x0001_eb9f;
const BTF_KIND_INT: u32 = 1;
const BTF_KIND_PTR: u32 = 2;
const BTF_KIND_ARRAY: u32 = 3;
const BTF_KIND_STRUCT: u32 = 4;
const BTF_KIND_FUNC: u32 = 12;
const BTF_KIND_FUNC_PROTO: u32 = 13;
const BTF_KIND_VAR: u32 = 14;
const BTF_KIND_DECL_TAG: u32 = 17;
const BTF_FUNC_GLOBAL: u32 = 1;

/// The type IDs of the two functions in [`build_probe_btf`].
pub(super) const PROBE_FUNCTION_IDS: [u32; 2] = [5, 6];

/// Builds the BTF of two global functions of the type `int (struct xdp_md *ctx)`, for probing how
/// the verifier recognises a context argument.
pub(super) fn build_probe_btf() -> Vec<u8> {
    let names = b"\0int\0xdp_md\0ctx\0entry\0callee\0";
    let (int, xdp_md, ctx, entry, callee) = (1, 5, 12, 16, 22);
    let types: [&[u32]; 6] = [
        &[int, BTF_KIND_INT << 24, 4, 32],
        &[xdp_md, BTF_KIND_STRUCT << 24, 24],
        &[0, BTF_KIND_PTR << 24, 2],
        &[0, BTF_KIND_FUNC_PROTO << 24 | 1, 1, ctx, 3],
        &[entry, BTF_KIND_FUNC << 24 | BTF_FUNC_GLOBAL, 4],
        &[callee, BTF_KIND_FUNC << 24 | BTF_FUNC_GLOBAL, 4],
    ];
    encode_btf(&types.concat(), names)
}

/// Returns a copy of the ELF object in which each function's context argument has the BTF tag
/// `arg:ctx`. Returns `None` if the object cannot be parsed.
pub(crate) fn add_arg_ctx_btf_tags(object: &[u8]) -> Option<Vec<u8>> {
    let elf = ElfFile64::<Le>::parse(object).ok()?;
    let section = elf.section_by_name(".BTF")?;
    let btf = add_context_tags_to_btf(section.data().ok()?)?;
    // The section has grown, so append it to the file and point its header there.
    let mut object = object.to_vec();
    object.resize(object.len().next_multiple_of(8), 0);
    let mut header: SectionHeader64<Le> = *section.elf_section_header();
    header.sh_offset.set(Le, object.len() as u64);
    header.sh_size.set(Le, btf.len() as u64);
    let header = object::bytes_of(&header);
    let header_offset =
        elf.elf_header().e_shoff.get(Le) as usize + section.index().0 * header.len();
    object
        .get_mut(header_offset..header_offset + header.len())?
        .copy_from_slice(header);
    object.extend(btf);
    Some(object)
}

/// Empties the table of source lines in an ELF object. aya gives each function a buffer for the whole table,
/// which would be two thirds of the memory of a start. Returns `None` if the object has no such table.
pub(crate) fn omit_line_info(object: &mut [u8]) -> Option<()> {
    /// The offset of `line_info_len` in `struct btf_ext_header`.
    const LINE_INFO_LEN_OFFSET: usize = 20;
    let (start, _) = ElfFile64::<Le>::parse(&*object)
        .ok()?
        .section_by_name(".BTF.ext")?
        .file_range()?;
    object
        .get_mut(start as usize + LINE_INFO_LEN_OFFSET..)?
        .get_mut(..4)?
        .fill(0);
    Some(())
}

/// Sets the number of elements of the array that is the value of `map`. aya takes the size of a value only from
/// the object, and refuses a pinned map with another size. Returns `None` if the object has no such map.
pub(crate) fn set_value_element_count(object: &mut [u8], map: &str, count: u32) -> Option<()> {
    /// The index of `nelems` among the words of a `struct btf_type` and its `struct btf_array`.
    const ELEMENT_COUNT_WORD: usize = 5;
    let elf = ElfFile64::<Le>::parse(&*object).ok()?;
    let section = elf.section_by_name(".BTF")?;
    let (start, _) = section.file_range()?;
    let words = read_words(section.data().ok()?);
    let btf = Btf::parse(section.data().ok()?, &words)?;
    let definition = btf.by_id(btf.find(BTF_KIND_VAR, map)?[2])?;
    let mut members = definition[3..].as_chunks().0.iter();
    let [_, pointer, _] = members.find(|[name, _, _]| btf.is_name(*name, "value"))?;
    let array = btf.by_id(btf.by_id(*pointer)?[2])?;
    let array = Some(array).filter(|array| btf_kind(array) == BTF_KIND_ARRAY)?;
    let offset = start as usize + 4 * words.element_offset(&array[ELEMENT_COUNT_WORD])?;
    *object.get_mut(offset..)?.first_chunk_mut()? = count.to_le_bytes();
    Some(())
}

/// Returns a copy of `btf` in which each function's context argument has the tag `arg:ctx`.
pub(super) fn add_context_tags_to_btf(btf: &[u8]) -> Option<Vec<u8>> {
    let words = read_words(btf);
    let btf = Btf::parse(btf, &words)?;
    let (names, names_length) = (btf.names, btf.names.len() as u32);
    let by_id = |id| btf.by_id(id);
    let is_context = |btf_type: &[u32]| {
        let name = by_id(btf_type[2]).and_then(|target| names.get(target[0] as usize..));
        btf_kind(btf_type) == BTF_KIND_PTR
            && name.is_some_and(|name| {
                CONTEXT_TYPE_NAMES
                    .iter()
                    .any(|context_name| name.starts_with(context_name))
            })
    };
    let (mut type_words, mut tags) = (Vec::new(), Vec::new());
    for (id, &btf_type) in (1..).zip(&btf.types) {
        match is_context(btf_type) {
            true => type_words.extend([btf_type[0], btf_type[1], 0]),
            false => type_words.extend(btf_type),
        }
        // Looks up the type of the function's first parameter through its prototype.
        let first_parameter = || by_id(*by_id(btf_type[2])?.get(4)?);
        if btf_kind(btf_type) == BTF_KIND_FUNC && first_parameter().is_some_and(is_context) {
            tags.extend([names_length, BTF_KIND_DECL_TAG << 24, id, 0]);
        }
    }
    type_words.append(&mut tags);
    Some(encode_btf(&type_words, &[names, CONTEXT_TAG].concat()))
}

/// Returns the offsets in bytes of `members` in the structure `name`, also within its anonymous members.
pub(crate) fn find_member_offsets<const N: usize>(
    btf: &[u8],
    name: &str,
    members: [&str; N],
) -> Option<[i16; N]> {
    let words = read_words(btf);
    let btf = Btf::parse(btf, &words)?;
    let root = btf.find(BTF_KIND_STRUCT, name)?;
    let (mut pending, mut offsets) = (vec![(root, 0_u32)], [None; N]);
    // In damaged BTF, a structure can contain itself.
    let mut visited = BTreeSet::new();
    while let Some((parent, base)) = pending.pop() {
        for &[name, type_id, bits] in parent[3..].as_chunks().0 {
            // The top byte is the size of a bit field.
            let offset = base.checked_add((bits & 0xff_ffff) / 8)?;
            if name == 0 {
                let inner = btf.by_id(type_id).filter(|_| visited.insert(type_id));
                pending.extend(inner.map(|inner| (inner, offset)));
            } else if let Some(index) = members.iter().position(|member| btf.is_name(name, member))
            {
                offsets[index] = i16::try_from(offset).ok();
            }
        }
    }
    offsets
        .into_iter()
        .collect::<Option<Vec<_>>>()?
        .try_into()
        .ok()
}

/// Returns the type ID of the function `name`, by which a program calls it.
pub(crate) fn find_function_id(btf: &[u8], name: &str) -> Option<i32> {
    let words = read_words(btf);
    let btf = Btf::parse(btf, &words)?;
    let is_function =
        |btf_type: &&[u32]| btf_kind(btf_type) == BTF_KIND_FUNC && btf.is_name(btf_type[0], name);
    (btf.types.iter().position(is_function)? + 1)
        .try_into()
        .ok()
}

/// The types and names of a BTF blob.
struct Btf<'a> {
    types: Vec<&'a [u32]>,
    names: &'a [u8],
}

impl<'a> Btf<'a> {
    /// Splits `bytes`, whose [`read_words`] are `words`.
    fn parse(bytes: &'a [u8], words: &'a [u32]) -> Option<Self> {
        let [
            _,
            header_len,
            types_offset,
            types_len,
            names_offset,
            names_len,
        ] = words.first_chunk()?.map(|word| word as usize);
        let type_words = words.get((header_len + types_offset) / 4..)?;
        Some(Self {
            types: split_btf_types(type_words.get(..types_len / 4)?)?,
            names: bytes.get(header_len + names_offset..)?.get(..names_len)?,
        })
    }

    fn by_id(&self, id: u32) -> Option<&'a [u32]> {
        self.types.get(id.checked_sub(1)? as usize).copied()
    }

    fn find(&self, kind: u32, name: &str) -> Option<&'a [u32]> {
        let mut types = self.types.iter().copied();
        types.find(|btf_type| btf_kind(btf_type) == kind && self.is_name(btf_type[0], name))
    }

    fn is_name(&self, offset: u32, name: &str) -> bool {
        let names = self.names.get(offset as usize..).unwrap_or_default();
        names.split(|byte| *byte == 0).next() == Some(name.as_bytes())
    }
}

/// Reads BTF as little-endian words, which is the byte order of all supported hosts.
fn read_words(btf: &[u8]) -> Vec<u32> {
    let words = btf.as_chunks().0.iter().copied();
    words.map(u32::from_le_bytes).collect()
}

/// Joins a type section and a string section under a BTF header.
fn encode_btf(type_words: &[u32], names: &[u8]) -> Vec<u8> {
    let (length, names_length) = (4 * type_words.len() as u32, names.len() as u32);
    let header = [BTF_MAGIC_AND_VERSION, 24, 0, length, length, names_length];
    let words = header.iter().chain(type_words);
    let bytes = words.flat_map(|word| word.to_le_bytes());
    bytes.chain(names.iter().copied()).collect()
}

/// Splits the BTF type section into one slice per type: name, kind and count, size or target type,
/// and the kind-specific data.
fn split_btf_types(mut words: &[u32]) -> Option<Vec<&[u32]>> {
    let mut types = Vec::new();
    while let [_, info, ..] = words {
        let count = *info as usize & 0xffff;
        let extra_words = match btf_kind(words) {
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
        types.push(words.split_off(..3 + extra_words)?);
    }
    Some(types)
}

fn btf_kind(words: &[u32]) -> u32 {
    words[1] >> 24 & 0x1f
}
