# All resource limits (getrlimit(2)).
#
# expect: moves
import resource
from state import same, turn

names = [name for name in dir(resource) if name.startswith("RLIMIT_")]
for name, value in dict(RLIMIT_CORE=0, RLIMIT_NOFILE=300, RLIMIT_STACK=4 << 20, RLIMIT_FSIZE=1 << 30, RLIMIT_MSGQUEUE=4096).items():
    resource.setrlimit(getattr(resource, name), (value, value))
before = {name: resource.getrlimit(getattr(resource, name)) for name in names}
while turn():
    same("the limits", {name: resource.getrlimit(getattr(resource, name)) for name in names}, before)
