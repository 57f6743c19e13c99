//! A no-op XDP program for the switch ports, which returns `XDP_PASS` for every frame.
//!
//! A veth with NAPI enabled receives the frames that an XDP program on its peer sends with
//! `XDP_TX`. However, its NAPI poll is only scheduled for them if the veth has an XDP program of
//! its own. Otherwise the frames wait in the ring until an ordinary packet arrives (Linux 6.18). A
//! real switch does not need this workaround.

use std::path::Path;
use std::{fs, io};

use object::write::{Object, Symbol, SymbolSection};
use object::{
    Architecture, BinaryFormat, Endianness, SectionKind, SymbolFlags, SymbolKind, SymbolScope,
};

use crate::error::{Error, Result};
use crate::host_command::{run_with_stdin, system_command};
use crate::netns::NetNs;

const XDP_PASS: i32 = 2;

/// The ELF section that holds the program. Loaders derive the program type from this name.
const SECTION: &str = "xdp";

/// Writes the `XDP_PASS` program to `file` as an ELF object.
pub(crate) fn write_object_file(file: &Path) -> Result<()> {
    let bytes = build_constant_program(SECTION, XDP_PASS).map_err(Error::io(file.display()))?;
    fs::write(file, bytes).map_err(Error::io(file.display()))
}

/// Attaches the program in `file` to `device` in native XDP mode.
pub(crate) fn attach(namespace: &NetNs, file: &Path, device: &str) -> Result<()> {
    // `ip` needs a bpffs and would leave directories in the first one it finds. In a private mount
    // namespace without a bpffs, it mounts its own, which disappears when it exits.
    const SCRIPT: &str = "umount --all --types bpf; exec ip -n \"$0\" -batch -";
    let mut command = system_command("unshare");
    command.args(["--mount", "sh", "-c", SCRIPT, namespace.name()]);
    let file = file.display();
    let line = format!("link set {device} xdpdrv object {file} section {SECTION}\n");
    run_with_stdin(&mut command, &line).map(drop)
}

/// Returns an ELF object with the program `constant`, which returns `action` for every packet. The
/// name of its `section` gives the program type.
pub fn build_constant_program(section: &str, action: i32) -> io::Result<Vec<u8>> {
    // The instructions are `r0 = action; exit`.
    let bytecode = [
        [0xb7, 0, 0, 0],
        action.to_le_bytes(),
        [0x95, 0, 0, 0],
        [0; 4],
    ];
    let mut object = Object::new(BinaryFormat::Elf, Architecture::Bpf, Endianness::Little);
    let section = object.add_section(Vec::new(), section.into(), SectionKind::Text);
    let symbol = object.add_symbol(Symbol {
        name: "constant".into(),
        value: 0,
        size: 0,
        kind: SymbolKind::Text,
        scope: SymbolScope::Dynamic,
        weak: false,
        section: SymbolSection::Section(section),
        flags: SymbolFlags::None,
    });
    object.add_symbol_data(symbol, section, bytecode.as_flattened(), 8);
    let license = object.add_section(Vec::new(), "license".into(), SectionKind::Data);
    object.append_section_data(license, b"Dual MIT/GPL\0", 1);
    object.write().map_err(io::Error::other)
}
