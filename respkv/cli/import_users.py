"""What `respkv import` does and says about the ACL users of a running source."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from respkv.acl.user import DEFAULT
from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.pipeline import lacks_password
from respkv.admin.transfer.users import UserPlan, listed, other_users
from respkv.cli.output import print_error, warn
from respkv.replies.errors import is_unknown_command
from respkv.text.printable import counted


def copy_users(plan: UserPlan, target: Address) -> None:
    """Raises ClientError."""
    plan.apply(target)
    print(f"{counted(len(plan.copied), 'user')} copied{f': {listed(plan.copied)}' if plan.copied else ''}", flush=True)
    if plan.replaced:
        warn(f"replaced the existing users {listed(plan.replaced)}")
    if plan.kept:
        warn(f"kept the existing users {listed(plan.kept)}, whose passwords or rules differ at the source")
    if DEFAULT in plan.kept and not lacks_password(replace(target, user="", password="")):
        warn("the target accepts clients without a password; set `requirepass` before they switch")


def name_omitted_users(sources: Sequence[Address]) -> None:
    try:
        names = {name for source in sources for name in other_users(source)}
    except ClientError as error:
        if not is_unknown_command(error):
            print_error("ACL users are not copied, and the source does not list them; --users copies them")
        return
    if names:
        print_error(f"the source's users {listed(names)} are not copied; --users copies them")
