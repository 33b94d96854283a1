"""All that lakeshore knows about users' libraries, with one module or package for each library.

Other packages name no library. They ask `lakeshore.base.integrations` for plain facts and for behavior.
An integration is loaded when its library is imported, or when a stored value needs it. One with features
is a package with a submodule for each topic, such as ``settings``, so that a process loads only what it uses.
Loading an integration never imports its library.
"""
