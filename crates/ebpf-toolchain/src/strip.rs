//! Removes DWARF from an eBPF object. The linker needs it to generate BTF, but the loader does not,
//! and it is four fifths of the file, which the agent copies at each start.

/// The size of an ELF64 file header, and of a section header.
const HEADER_LEN: usize = 64;
/// The offsets of fields in the file header.
const E_SHOFF: usize = 0x28;
const E_SHNUM: usize = 0x3c;
const E_SHSTRNDX: usize = 0x3e;
/// The offsets of fields in a section header.
const SH_NAME: usize = 0;
const SH_TYPE: usize = 4;
const SH_OFFSET: usize = 0x18;
const SH_SIZE: usize = 0x20;
const SHT_NULL: usize = 0;
const SHT_NOBITS: usize = 8;

/// Returns a copy of a little-endian ELF64 object whose DWARF sections are empty. Their headers
/// stay, so that no section index changes. Returns `None` if the object is malformed.
pub(crate) fn strip_dwarf(elf: &[u8]) -> Option<Vec<u8>> {
    let table = elf.get(read_field::<8>(elf, E_SHOFF)?..)?;
    let mut table = table
        .get(..HEADER_LEN * read_field::<2>(elf, E_SHNUM)?)?
        .to_vec();
    let names = table.get(HEADER_LEN * read_field::<2>(elf, E_SHSTRNDX)?..)?;
    let names = elf.get(read_field::<8>(names, SH_OFFSET)?..)?;
    let mut stripped = elf.get(..HEADER_LEN)?.to_vec();
    for header in table.as_chunks_mut::<HEADER_LEN>().0 {
        if [SHT_NULL, SHT_NOBITS].contains(&read_field::<4>(header, SH_TYPE)?) {
            continue;
        }
        let name = names.get(read_field::<4>(header, SH_NAME)?..)?;
        let len = match name.starts_with(b".debug_") || name.starts_with(b".rel.debug_") {
            true => 0,
            false => read_field::<8>(header, SH_SIZE)?,
        };
        let contents = elf.get(read_field::<8>(header, SH_OFFSET)?..)?.get(..len)?;
        write_field(header, SH_OFFSET, stripped.len());
        write_field(header, SH_SIZE, len);
        stripped.extend(contents);
        stripped.resize(stripped.len().next_multiple_of(8), 0);
    }
    let table_offset = stripped.len();
    write_field(&mut stripped, E_SHOFF, table_offset);
    stripped.extend(table);
    Some(stripped)
}

fn read_field<const LEN: usize>(header: &[u8], offset: usize) -> Option<usize> {
    let mut bytes = [0; 8];
    bytes[..LEN].copy_from_slice(header.get(offset..offset + LEN)?);
    usize::try_from(u64::from_le_bytes(bytes)).ok()
}

fn write_field(header: &mut [u8], offset: usize, value: usize) {
    header[offset..offset + 8].copy_from_slice(&(value as u64).to_le_bytes());
}
