//! Finds out whether an account other than root and a program's own user could replace that program.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Component, Path, PathBuf},
};

use nix::{sys::stat::Mode, unistd::Uid};

use super::{Program, Restriction};

/// The programs that run the first path among their arguments. A version may follow the name.
const INTERPRETERS: [&str; 15] = [
    "awk", "bash", "dash", "env", "ksh", "lua", "nice", "node", "perl", "php", "python", "ruby",
    "sh", "timeout", "zsh",
];
/// The number of symbolic links that the kernel follows in one path.
const MAX_LINK_COUNT: u32 = 40;
/// The number of bytes in which the kernel looks for a `#!` line.
const SHEBANG_BYTES: u64 = 256;

/// Checks that only root can change the file that names `program`.
pub(super) fn verify_configuration_file(program: &Program) -> Result<(), Restriction> {
    let file = program.named_in.as_deref();
    file.map_or(Ok(()), |file| verify_path(file, None))
}

/// Checks the program, and the scripts and programs among its arguments. Files that those read or run in turn are the
/// administrator's matter.
pub(super) fn verify_code(program: &Program, user: Option<Uid>) -> Result<(), Restriction> {
    for file in list_code_files(program) {
        verify_path(file, user)?;
        let interpreter = read_interpreter(file).map_err(|error| report_error(file, &error))?;
        interpreter.map_or(Ok(()), |interpreter| verify_path(&interpreter, user))?;
    }
    Ok(())
}

/// Lists the program, its executable arguments, and the script of each interpreter. A script is listed even while
/// it is missing, because its owner could put it back between this check and the start.
fn list_code_files(program: &Program) -> Vec<&Path> {
    let mut files = vec![&*program.path];
    let mut awaits_script = is_interpreter(&program.path);
    for argument in &program.arguments {
        // The argument of `sh -c` may have further words.
        let first_word = argument.split(' ').next().unwrap_or_default();
        let path = Path::new(match Path::new(argument).exists() {
            true => argument.as_str(),
            false => first_word,
        });
        let is_executable =
            || fs::metadata(path).is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);
        if path.is_absolute() && (std::mem::take(&mut awaits_script) || is_executable()) {
            files.push(path);
        }
        awaits_script |= is_interpreter(path);
    }
    files
}

fn is_interpreter(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_of_version = |character: char| character.is_ascii_digit() || character == '.';
    INTERPRETERS.contains(&name.trim_end_matches(is_of_version))
}

/// Returns the program in the `#!` line of `file`, if it has one.
fn read_interpreter(file: &Path) -> io::Result<Option<PathBuf>> {
    if !file.is_file() {
        return Ok(None);
    }
    let mut start = Vec::new();
    File::open(file)?
        .take(SHEBANG_BYTES)
        .read_to_end(&mut start)?;
    let start = String::from_utf8_lossy(&start);
    let words = start.strip_prefix("#!").unwrap_or_default();
    Ok(words.split_ascii_whitespace().next().map(PathBuf::from))
}

/// Checks that only root and `user` can change the file at `path`, or make that path lead to another file.
fn verify_path(path: &Path, user: Option<Uid>) -> Result<(), Restriction> {
    let mut walk = PathWalk {
        user,
        position: PathBuf::from("/"),
        may_others_create_entries: false,
        link_count: 0,
    };
    walk.follow(path)
}

/// Resolves a path as the kernel does, and checks each directory, link and file on the way.
struct PathWalk {
    user: Option<Uid>,
    /// The part that has been resolved, without symbolic links.
    position: PathBuf,
    /// Whether the last directory that was checked is open to other accounts, as /tmp is.
    may_others_create_entries: bool,
    link_count: u32,
}

impl PathWalk {
    fn follow(&mut self, path: &Path) -> Result<(), Restriction> {
        for component in path.components() {
            match component {
                Component::CurDir => {}
                Component::ParentDir => _ = self.position.pop(),
                _ => {
                    self.position.push(component);
                    if let Some(target) = self.verify_position()? {
                        self.position.pop();
                        self.follow(&target)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks the owner and the mode at the current position. Returns the target if it is a symbolic link.
    fn verify_position(&mut self) -> Result<Option<PathBuf>, Restriction> {
        let path = &*self.position;
        let file = match fs::symlink_metadata(path) {
            Ok(file) => file,
            // The agent keeps the last valid configuration while an editor or a mistake has removed its file.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && !self.may_others_create_entries =>
            {
                return Ok(None);
            }
            Err(error) => return Err(report_error(path, &error)),
        };
        let (owner, name) = (Uid::from_raw(file.uid()), path.display());
        if !owner.is_root() && Some(owner) != self.user {
            let cause = format!("{name} belongs to user {owner}");
            return Err(restrict(cause, &["chown", "-h", "root"], path));
        }
        if file.is_symlink() {
            self.link_count += 1;
            let target = match self.link_count {
                ..=MAX_LINK_COUNT => fs::read_link(path),
                _ => Err(nix::errno::Errno::ELOOP.into()),
            };
            return target.map(Some).map_err(|error| report_error(path, &error));
        }
        // The group's bit also shows an ACL that lets somebody write. In a sticky directory, such as /tmp, only
        // the owner of an entry can replace it.
        let mode = Mode::from_bits_truncate(file.mode());
        let is_sticky_dir = file.is_dir() && mode.contains(Mode::S_ISVTX);
        self.may_others_create_entries = mode.intersects(Mode::S_IWGRP | Mode::S_IWOTH);
        if self.may_others_create_entries && !is_sticky_dir {
            let cause = format!("other accounts may write to {name}");
            return Err(restrict(cause, &["chmod", "go-w"], path));
        }
        Ok(None)
    }
}

fn report_error(path: &Path, error: &io::Error) -> Restriction {
    let cause = format!("{} cannot be read: {error}", path.display());
    Restriction {
        advice: "examine the path".to_owned(),
        ..restrict(cause, &["namei", "-l"], path)
    }
}

fn restrict(cause: String, command: &[&str], path: &Path) -> Restriction {
    let words = command.iter().map(ToString::to_string);
    // A home directory, or that of an application, should keep its owner.
    let advice = match path.is_dir() {
        true => {
            "move the file to a directory of root's, such as /etc/naru, or correct this directory"
        }
        false => "correct that",
    };
    Restriction {
        cause,
        advice: advice.to_owned(),
        command: words.chain([path.display().to_string()]).collect(),
    }
}
