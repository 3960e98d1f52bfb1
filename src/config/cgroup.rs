//! Reads the memory limit of the process's container.

use std::path::Path;

/// The lowest limit, in bytes, of this process's control group and its visible ancestors.
pub(super) fn memory_limit() -> Option<u64> {
    lowest_limit(|path| std::fs::read_to_string(path).ok())
}

fn lowest_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let limit_of_mount = |line: &str| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let (controller, file) = match filesystem.split(' ').next()? {
            "cgroup2" => ("", "memory.max"),
            "cgroup" => ("memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let group = groups.lines().find_map(|line| {
            let (names, group) = line.split_once(':')?.1.split_once(':')?;
            names
                .split(',')
                .any(|name| name == controller)
                .then_some(group)
        })?;
        let mut fields = mount.split(' ').skip(3).map(Path::new);
        let (root, mount_point) = (fields.next()?, fields.next()?);
        // A container often has only its own part of the hierarchy mounted.
        let group = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
        let limit = |group| {
            read(&mount_point.join(group).join(file))?
                .trim()
                .parse()
                .ok()
        };
        group.ancestors().filter_map(limit).min()
    };
    mounts.lines().filter_map(limit_of_mount).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::listeners::request_memory_within;

    #[test]
    fn default_fits_the_container() {
        for (limit, default) in [
            (1 << 20, Some("16MiB")),
            (512 << 20, Some("128MiB")),
            (1 << 30, None),
        ] {
            assert_eq!(request_memory_within(limit).as_deref(), default);
        }
    }

    #[test]
    fn lowest_limit_of_all_ancestors() {
        for (groups, mount, expected) in [
            ("0::/", "/ /v2 rw - cgroup2", None),
            ("0::/", "/ /v2/pod/app rw - cgroup2", Some(900)),
            ("0::/pod/app", "/ /v2 rw shared:4 - cgroup2", Some(500)),
            (
                "5:cpu:/\n4:memory:/app\n0::/",
                "/ /v1 rw - cgroup",
                Some(300),
            ),
            (
                "4:cpu,memory:/docker/a",
                "/docker/a /v1 ro - cgroup",
                Some(700),
            ),
            (
                "4:memory:/docker/a/app",
                "/docker/a /v1 ro - cgroup",
                Some(300),
            ),
            ("0::/pod", "/ /v2 rw - tmpfs", None),
        ] {
            let mounts = format!("40 36 0:36 {mount} none rw\n");
            let read = |path: &Path| {
                Some(String::from(match path.to_str()? {
                    "/proc/self/cgroup" => groups,
                    "/proc/self/mountinfo" => &mounts,
                    "/v2/memory.max" => "max\n",
                    "/v2/pod/memory.max" => "500\n",
                    "/v2/pod/app/memory.max" => "900\n",
                    "/v1/memory.limit_in_bytes" => "700\n",
                    "/v1/app/memory.limit_in_bytes" => "300\n",
                    _ => return None,
                }))
            };
            assert_eq!(lowest_limit(read), expected, "{groups} on {mount}");
        }
    }
}
