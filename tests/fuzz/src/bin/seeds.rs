//! Writes the seeds of each target into a folder of their own, below the folder in its argument.

use std::path::PathBuf;
use std::{env, fs, io};

use tidings_fuzz::seeds::Seeds;

fn main() -> io::Result<()> {
    let top = PathBuf::from(env::args_os().nth(1).expect("the argument names a folder"));
    for (target, inputs) in Seeds::make().0 {
        let folder = top.join(target);
        fs::create_dir_all(&folder)?;
        for (name, bytes) in inputs {
            fs::write(folder.join(name), bytes)?;
        }
    }
    Ok(())
}
