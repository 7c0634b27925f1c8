//! Gives each image of a registry one name, by podman's rules. skopeo refuses what is no valid reference.

/// The ways to name an image that is no registry's. See containers-transports(5).
const LOCAL: [&str; 3] = ["oci:", "oci-archive:", "docker-archive:"];
const DOCKER_HUB: &str = "docker.io";

/// Whether a reference is a path. The file itself then says which image that is.
pub fn is_local(reference: &str) -> bool {
    LOCAL.iter().any(|transport| reference.starts_with(transport))
}

/// Whether a registry can give a full name to another image.
pub fn is_tag(name: &str) -> bool {
    !is_local(name) && !name.contains('@')
}

/// `HOST/REPOSITORY:TAG` or `HOST/REPOSITORY@DIGEST`. A local reference stays as it is.
pub fn full(reference: &str) -> String {
    if is_local(reference) {
        return reference.into();
    }
    let reference = reference.strip_prefix("docker://").unwrap_or(reference);
    let (tagged, digest) = split(reference, '@');
    let (host, rest) = match tagged.split_once('/') {
        Some(("index.docker.io", rest)) => (DOCKER_HUB, rest),
        Some((host, rest)) if host == "localhost" || host.contains(['.', ':']) => (host, rest),
        Some(_) | None => (DOCKER_HUB, tagged),
    };
    let (repository, tag) = split(rest, ':');
    let is_official = host == DOCKER_HUB && !repository.contains('/');
    let library = if is_official { "library/" } else { "" };
    match digest {
        // skopeo refuses a tag beside a digest, and podman ignores it.
        Some(digest) => format!("{host}/{library}{repository}@{digest}"),
        None => format!("{host}/{library}{repository}:{}", tag.unwrap_or("latest")),
    }
}

fn split(text: &str, mark: char) -> (&str, Option<&str>) {
    text.split_once(mark)
        .map_or((text, None), |(before, after)| (before, Some(after)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_has_the_name_that_podman_gives_it() {
        for (reference, name) in [
            ("app", "docker.io/library/app:latest"),
            ("docker://app:1", "docker.io/library/app:1"),
            ("docker.io/app", "docker.io/library/app:latest"),
            ("index.docker.io/library/app", "docker.io/library/app:latest"),
            ("team/app", "docker.io/team/app:latest"),
            ("localhost/app", "localhost/app:latest"),
            ("host:5000/app", "host:5000/app:latest"),
            ("quay.io/team/app:1.2", "quay.io/team/app:1.2"),
            ("host:5000/app:1@sha256:ab", "host:5000/app@sha256:ab"),
            ("app@sha256:ab", "docker.io/library/app@sha256:ab"),
            ("oci:dir:a@b", "oci:dir:a@b"),
        ] {
            assert_eq!(full(reference), name);
        }
    }

    /// The store reads its names through [`full`] each time.
    #[test]
    fn a_full_name_stays_as_it_is() {
        const PARTS: [&str; 8] = ["", "a", "é", "/", ":", "@", "docker.io", "localhost"];
        for number in 0..PARTS.len().pow(5) {
            let parts = (0..5).map(|place| PARTS[number / PARTS.len().pow(place) % PARTS.len()]);
            let name = full(&String::from_iter(parts));
            assert_eq!(full(&name), name);
        }
    }
}
